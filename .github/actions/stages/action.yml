name: Stages
description: Runs stages of .ci/run on Ubuntu, and caches their downloads and builds.

inputs:
  name:
    description: The name of this set of stages, for its cache and its logs.
    required: true
  stages:
    description: The stages, separated by spaces.
    required: true
  has-cache:
    description: Whether to restore and save the downloads and builds.
    default: "true"

runs:
  using: composite
  steps:
    - uses: mamba-org/setup-micromamba@v3
    - shell: bash
      run: rustup toolchain install "$RUST" --profile default && rustup default "$RUST"
    # Cargo compiles our own crates again, because their files are newer. No older cache is a fallback, so none grows.
    - if: inputs.has-cache == 'true'
      uses: actions/cache@v6
      with:
        key: ${{ inputs.name }}-${{ runner.os }}-${{ env.RUST }}-${{ hashFiles('Cargo.*', '**/Cargo.toml', 'python/Cargo.lock', 'scripts/releases.txt', '.ci/stages.py') }}
        path: |
          ~/.cargo/registry/index
          ~/.cargo/registry/cache
          target/debug
          target/release
          target/sim
          target/cross
          target/python/release
          target/python/*-linux-gnu
          target/released/*/broky*
          target/tools/semver
          cluster-tests/fuzz/target
    # Root installs Debian's packages, and some tests mount file systems.
    - shell: bash
      env:
        STAGES: ${{ inputs.stages }}
      run: sudo --preserve-env env PATH="$PATH" HOME="$HOME" .ci/run $STAGES
    # The actions save the cache and the logs as the usual user.
    - if: always()
      shell: bash
      run: sudo chown --recursive "$(id --user):$(id --group)" . ~/.cargo
    - if: failure()
      uses: actions/upload-artifact@v7
      with:
        name: logs-${{ inputs.name }}
        path: target/ci/*.log
