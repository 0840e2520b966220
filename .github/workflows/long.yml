# The stages of the long level that a hosted machine can run. Kubernetes needs ../shared, and timed stages need a quiet machine.
name: Long

on:
  schedule:
    - cron: "17 2 * * 0"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  long:
    runs-on: ubuntu-24.04
    timeout-minutes: 300
    strategy:
      fail-fast: false
      matrix:
        stages: [sim-long, fuzz-long, macos arm64, release from-git, upgrade-0.2.0 accept-long crowd]
    steps:
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0 # for the released commits
      - uses: mamba-org/setup-micromamba@v2
      - run: rustup toolchain install 1.95 --profile default && rustup default 1.95
      - run: sudo --preserve-env env PATH="$PATH" HOME="$HOME" .ci/run ${{ matrix.stages }}
