#!/usr/bin/env bash
# Checks the Python package: clippy, mypy, the stubs against the module, and the tests against real nodes.
#
#     scripts/check python [--binary target/release/broky] [--wheel FILE]
#
# Without --wheel, it builds one in the profile `dev`. Everything that it builds and installs stays in target/python.
set -euo pipefail
cd "$(dirname "$0")/../../.."
root=$PWD
binary=$root/target/release/broky
wheel=
while [ $# -gt 0 ]; do
    case "$1 $#" in
        "--binary "[2-9]) binary=$2 ;;
        "--wheel "[2-9]) wheel=$2 ;;
        *) echo "usage: scripts/check python [--binary FILE] [--wheel FILE]" >&2; exit 2 ;;
    esac
    shift 2
done
[ -x "$binary" ] || { echo "python: $binary is not there: cargo build --release" >&2; exit 69; }
binary=$(realpath "$binary")
out=$root/target/python
bin=$out/venv/bin
export PYTHONDONTWRITEBYTECODE=1 PIP_DISABLE_PIP_VERSION_CHECK=1

[ -x "$bin/pip" ] || python3 -m venv "$out/venv"
"$bin/pip" install --quiet maturin==1.17.1 mypy==2.4.1 pytest==9.2.0 pytest-timeout fastapi==0.168.5 httpx==0.29.0 nats-py==2.17.0 \
    gunicorn gevent eventlet python-daemon pyuwsgi 'pyjwt[crypto]' \
    celery==5.7.0 kombu==5.7.0 channels==4.3.2 daphne==4.2.3 msgpack websockets
if [ -z "$wheel" ]; then
    rm -rf "$out/wheel"
    CARGO_TARGET_DIR=$out RUSTC_WORKSPACE_WRAPPER=$root/.ci/clippy-rustc \
        "$bin/maturin" build --quiet --manifest-path python/Cargo.toml --interpreter "$bin/python" --out "$out/wheel"
    wheel=$(echo "$out"/wheel/*.whl)
fi
"$bin/pip" install --quiet --force-reinstall "$wheel"

cd python
"$bin/mypy" --cache-dir "$out/cache"
(cd "$out" && "$bin/stubtest" broky._native)
BROKY_BINARY=$binary "$bin/pytest" --quiet --timeout 180 -p no:cacheprovider
