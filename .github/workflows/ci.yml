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
  RUST: "1.100"

jobs:
  gate:
    runs-on: ubuntu-24.04
    name: ${{ matrix.name }}
    timeout-minutes: 120
    strategy:
      fail-fast: false
      matrix:
        # Stages that need the same build share a job. The stage `runner` checks that no stage is missing here.
        include:
          - name: lint
            stages: format lint-python runner workflows dependencies advisories chart
          - name: interfaces
            stages: platforms interface fuzz
          - name: tests
            stages: clippy tests tests-grpc root-tests ipv6 models sim control-sim planted-bugs
              demo quick-look accept starved queues connections cgroups cgroups-2 threads counts upgrade chaos chaos-majority chaos-shipped chaos-more chaos-containers compose
              alerts interop feeds floods memory openapi page http proxy customers kafka jobs clients clients-all client-packages bench-modes
              python workers workers-all subscribers waits gaps firewalls ports mistakes stubs service mqtt readme recipes manual packages
    steps:
      - uses: actions/checkout@v7
        with:
          fetch-depth: 0 # for the released commits
      - uses: ./.github/actions/stages
        with:
          name: ${{ matrix.name }}
          stages: ${{ matrix.stages }}

  macos:
    runs-on: macos-26
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v7
      - uses: actions/setup-python@v6
        with:
          python-version: "3.12"
      - run: rustup toolchain install "$RUST" --profile default && rustup default "$RUST"
      - uses: actions/cache@v6
        with:
          key: ${{ runner.os }}-${{ env.RUST }}-${{ hashFiles('Cargo.*', '**/Cargo.toml', 'python/Cargo.lock') }}
          path: |
            ~/.cargo/registry/index
            ~/.cargo/registry/cache
            target/release
      - run: .ci/run demo

  windows:
    runs-on: windows-2022
    timeout-minutes: 60
    defaults:
      run:
        shell: bash
    steps:
      - uses: actions/checkout@v7
      - run: rustup toolchain install "$RUST" --profile minimal && rustup default "$RUST"
      - uses: actions/cache@v6
        with:
          key: ${{ runner.os }}-${{ env.RUST }}-${{ hashFiles('Cargo.*', '**/Cargo.toml', 'python/Cargo.lock') }}
          path: |
            ~/.cargo/registry/index
            ~/.cargo/registry/cache
            target/debug
            python/target
      - run: cargo test --locked --package broky-client
      - run: pip install ./python && python -c 'import broky, broky.aio'
