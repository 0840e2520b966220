#!/usr/bin/env bash
# Checks broky for the systems that this machine is not. `.ci/run platforms` installs the compiler and runs it.
#
#     scripts/check platforms            clippy: the program for macOS, both clients for Windows
#     scripts/check platforms --macos    links the program for macOS, and checks the tests for it; needs cargo-zigbuild
#     scripts/check platforms --arm64    runs the demo of the static program for arm64, under qemu-user
#
# The compiler must be the oldest that broky supports, so this also checks `rust-version`.
set -euo pipefail
cd "$(dirname "$0")/../../.."
mac=aarch64-apple-darwin windows=x86_64-pc-windows-msvc
export CARGO_TARGET_DIR=$PWD/target/cross

fail() { echo "platforms: $1" >&2; exit "${2:-1}"; }

# The demo starts its nodes from its own file, so the kernel must hand arm64 programs to qemu. Since Linux 6.7, a user namespace
# can have its own rule for that, and this machine stays unchanged.
if [ "${1:-}" = --arm64 ]; then
    program=target/static/aarch64-unknown-linux-gnu/relinked/broky
    [ -x $program ] && qemu=$(command -v qemu-aarch64) || fail "$program or qemu-aarch64 is missing: run .ci/run arm64" 69
    readelf --file-header $program | grep -q AArch64 || fail "$program is not for arm64"
    # The first 20 bytes of an ELF file for arm64, and the bits of them that matter.
    magic='\x7fELF\x02\x01\x01\x00\x00\x00\x00\x00\x00\x00\x00\x00\x02\x00\xb7\x00'
    mask='\xff\xff\xff\xff\xff\xff\xff\x00\xff\xff\xff\xff\xff\xff\xff\xff\xfe\xff\xff\xff'
    exec unshare --user --map-root-user --mount bash -c '
        mount -t binfmt_misc none /proc/sys/fs/binfmt_misc 2>/dev/null ||
            { echo "platforms: this kernel has no binfmt_misc in user namespaces: use Linux 6.7 or later" >&2; exit 69; }
        printf %s "$1" >/proc/sys/fs/binfmt_misc/register && exec "$0" demo' $program ":arm64:M::$magic:$mask:$qemu:"
fi

oldest=$(sed -n 's/^rust-version = "\(.*\)"/\1/p' Cargo.toml)
for target in $mac $windows; do
    [[ $(rustc --version) = "rustc $oldest."* && -d $(rustc --print target-libdir --target $target) ]] ||
        fail "this needs Rust $oldest with the target $target: run .ci/run platforms" 69
done

# `cargo check` needs no C library. So replace the build scripts that would compile one for the other system.
check() {
    local target=$1 overrides=() library
    shift
    for library in $(cargo metadata --quiet --locked --format-version 1 | grep -o '"links":"[^"]*"' | cut -d '"' -f 4); do
        overrides+=(--config "target.$target.$library.rustc-link-lib=[]")
    done
    cargo clippy --quiet --locked --target "$target" "${overrides[@]}" "$@" -- -D warnings
}

case "${1:-}" in
    "")
        check $mac --package broky-cli
        echo "the program passes for $mac"
        # Without a Python of that system, PyO3 needs only to know that the module uses the stable ABI.
        PYO3_NO_PYTHON=1 check $windows --manifest-path python/Cargo.toml
        check $windows --package broky-client
        echo "both clients pass for $windows"
        said=$(check $windows --package broky-net --features node 2>&1) && fail "the node's crates compile for Windows"
        [[ $(grep -c '^error' <<<"$said") = 2 && $said = *"needs Linux or macOS"* ]] ||
            fail "a build of the node for Windows must fail with one error that names the cure, but says: $said"
        echo "the program refuses $windows with one error"
        ;;
    --macos)
        command -v cargo-zigbuild >/dev/null || fail "cargo-zigbuild is missing: run .ci/run macos" 69
        # Zig has the C library of macOS. Only openraft's chrono calls CoreFoundation, so a few names replace Apple's SDK.
        mkdir -p "$CARGO_TARGET_DIR/frameworks/CoreFoundation.framework"
        cat >"$CARGO_TARGET_DIR/frameworks/CoreFoundation.framework/CoreFoundation.tbd" <<STUB
--- !tapi-tbd
tbd-version: 4
targets: [ arm64-macos ]
install-name: /System/Library/Frameworks/CoreFoundation.framework/Versions/A/CoreFoundation
exports:
  - targets: [ arm64-macos ]
    symbols: [ _CFRelease, _CFStringGetBytes, _CFStringGetCStringPtr, _CFStringGetLength, _CFTimeZoneCopySystem,
               _CFTimeZoneGetName, _CFTimeZoneResetSystem ]
...
STUB
        cargo-zigbuild rustc --quiet --locked --target $mac --package broky-cli --bin broky -- \
            -L framework="$CARGO_TARGET_DIR/frameworks"
        echo "the program links for $mac"
        check $mac --workspace --all-targets
        echo "the tests pass \`cargo check\` for $mac"
        ;;
    *) fail "usage: scripts/check platforms [--macos | --arm64]" 2 ;;
esac
