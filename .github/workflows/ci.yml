# The stages of the gate, spread over several machines. A stage that is named fails when it cannot run.
name: CI

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: true

env:
  # A newer clippy has more lints.
  RUST: "1.95"

jobs:
  gate:
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    strategy:
      fail-fast: false
      matrix:
        # The stages of one line share their builds. The stage `runner` checks that no stage is missing here.
        include:
          - stages: format lint-python runner workflows dependencies chart platforms fuzz
          - stages: clippy tests root-tests ipv6 sim planted-bugs
          - stages: demo accept alerts interop openapi page http customers connections upgrade kafka jobs
          - stages: chaos chaos-containers compose starved queues bench-modes threads
          - stages: python mqtt readme recipes manual packages interface
    steps:
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0 # for the released commits
      - uses: mamba-org/setup-micromamba@v2
      - run: rustup toolchain install "$RUST" --profile default && rustup default "$RUST"
      # Root installs Debian's packages, and some tests mount file systems.
      - run: sudo --preserve-env env PATH="$PATH" HOME="$HOME" .ci/run ${{ matrix.stages }}
      - uses: actions/upload-artifact@v4
        if: failure()
        with:
          name: logs-${{ strategy.job-index }}
          path: target/ci/*.log

  macos:
    runs-on: macos-14
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v4
      - uses: actions/setup-python@v5
        with:
          python-version: "3.12"
      - run: rustup toolchain install "$RUST" --profile default && rustup default "$RUST"
      - run: .ci/run demo

  windows:
    runs-on: windows-2022
    timeout-minutes: 60
    defaults:
      run:
        shell: bash
    steps:
      - uses: actions/checkout@v4
      - run: rustup toolchain install "$RUST" --profile minimal && rustup default "$RUST"
      - run: cargo test --locked --package broky-client
      - run: pip install ./python && python -c 'import broky, broky.aio'
