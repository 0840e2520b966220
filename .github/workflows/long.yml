# The stages of the long level that a hosted machine can run.
# Kubernetes needs cgroups of version 1, and timed stages need a quiet machine.
name: Long

on:
  schedule:
    - cron: "17 2 * * 0"
  workflow_dispatch:

permissions:
  contents: read

env:
  RUST: "1.100"

jobs:
  long:
    runs-on: ubuntu-24.04
    name: ${{ matrix.name }}
    timeout-minutes: 300
    strategy:
      fail-fast: false
      matrix:
        # Stages that need the same build share a job.
        include:
          - name: advisories
            stages: advisories
          - name: simulator
            stages: sim-long
          - name: fuzz
            stages: fuzz-long
          - name: platforms
            stages: macos arm64
          - name: files
            stages: release
          - name: environments
            stages: environments properties
          - name: workers
            stages: month upgrade-workers released-programs python-long
          - name: nodes
            stages: from-git refusal accept-long crowd retries bench-scripts
    steps:
      - uses: actions/checkout@v7
        with:
          fetch-depth: 0 # for the released commits
      - uses: ./.github/actions/stages
        with:
          name: ${{ matrix.name }}
          stages: ${{ matrix.stages }}
          has-cache: "false" # a cache would expire between two weekly runs
