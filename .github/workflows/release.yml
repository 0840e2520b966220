# Builds the files of a tag on each system, and attaches them to a draft of the release. A maintainer publishes it.
# It uses no cache, so no earlier run can change these files.
name: Release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

defaults:
  run:
    shell: bash

jobs:
  files:
    runs-on: ${{ matrix.system }}
    timeout-minutes: 90
    strategy:
      matrix:
        system: [ubuntu-24.04, ubuntu-24.04-arm, macos-26, windows-2022]
    steps:
      - uses: actions/checkout@v7
      - uses: actions/setup-python@v6
        with:
          python-version: "3.12"
      - run: rustup toolchain install 1.100 --profile minimal && rustup default 1.100
      - run: pip install -r python/requirements-build.txt
      - run: python scripts/release --tag "$GITHUB_REF_NAME"
      - if: runner.os == 'Linux'
        run: pip install auditwheel && scripts/check package target/files
      - uses: actions/upload-artifact@v7
        with:
          name: ${{ matrix.system }}
          path: target/files

  draft:
    needs: files
    runs-on: ubuntu-24.04
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@v8
        with:
          path: files
          merge-multiple: true
      - run: gh release create "$GITHUB_REF_NAME" --draft --repo "$GITHUB_REPOSITORY" --notes 'See CHANGELOG.md.' files/*
        env:
          GH_TOKEN: ${{ github.token }}
