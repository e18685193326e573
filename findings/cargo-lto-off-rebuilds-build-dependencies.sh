#!/usr/bin/env bash
# With `lto = "off"`, cargo 1.95.0 compiles a library again for its tests if a build dependency is also a dev-dependency.
#
# Expected: `cargo build --tests` after `cargo build` reuses the dependency, because its features and its profile are equal.
# Seen: with `lto = "off"`, the second command prints "Compiling itoa v1.0.15", and builds everything above it again.
# With `lto = false`, it doesn't. kvorum's dev profile therefore leaves `lto` at its default.
#
# Needs cargo.
set -euo pipefail
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
cd "$work"
export CARGO_TARGET_DIR=$work/target CARGO_TERM_COLOR=never
mkdir src
touch src/lib.rs
echo 'fn main() {}' >build.rs
cat >Cargo.toml <<'MANIFEST'
[package]
name = "sample"
edition = "2021"
[build-dependencies]
itoa = "=1.0.15"
[dev-dependencies]
itoa = "=1.0.15"
[profile.dev]
debug = false
MANIFEST

# rebuilds LTO: prints how often the second command compiles the dependency.
rebuilds() {
  rm -rf target
  export CARGO_PROFILE_DEV_LTO=$1
  cargo build --quiet && cargo build --tests 2>log || return
  awk '/Compiling itoa/ { count++ } END { print count + 0 }' log
}

cargo --version
seen="off: $(rebuilds off), false: $(rebuilds false)"
echo "$seen"
[ "$seen" = "off: 1, false: 0" ]
