#!/usr/bin/env bash
# With rustc 1.96.0 and opt-level 1, one unoptimised dependency turns `x.rotate_left(13)` into a function call.
#
# The Cargo book says that a crate may reuse a dependency's copies of generic functions at opt-levels 0 and 1. This also
# applies to the smallest inline functions of the standard library, in code that has nothing to do with the dependency.
# Here, the dependency only hashes a number. With opt-level 2, or with an optimised dependency, the rotation is a single
# instruction. So `opt-level = 0` for one package in a Cargo profile can slow down every package that depends on it.
#
# This script needs micromamba, conda-forge and an x86-64 machine. The exit code is 1 if the behaviour has changed.
set -euo pipefail

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
cd "$work"
micromamba create --quiet --yes --no-deps --prefix "$work/rust" --channel conda-forge \
  rust=1.96.0 rust-std-x86_64-unknown-linux-gnu=1.96.0 >/dev/null
rustc=("$work/rust/bin/rustc" --edition 2024 --crate-type rlib)

cat >dependency.rs <<'END'
use std::hash::{BuildHasher, RandomState};

pub fn hash(x: u64) -> u64 {
    RandomState::new().hash_one(x)
}
END
cat >program.rs <<'END'
pub use dependency::hash;

#[unsafe(no_mangle)]
pub fn rotate(x: u64) -> u64 {
    x.rotate_left(13)
}
END
wanted='dependency 0, program 1: call
dependency 0, program 2: instruction
dependency 1, program 1: instruction
dependency 1, program 2: instruction'

for dependency in 0 1; do
  "${rustc[@]}" -C opt-level=$dependency dependency.rs
  for program in 1 2; do
    # Cargo's dev profile is incremental.
    "${rustc[@]}" -C opt-level=$program -C incremental=cache$dependency$program -C codegen-units=1 --emit asm \
      --extern dependency=libdependency.rlib program.rs
    case $(sed -n '/^rotate:/,/func_end/p' program.s) in
      *rolq*) echo "dependency $dependency, program $program: instruction" ;;
      *rotate_left*) echo "dependency $dependency, program $program: call" ;;
    esac
  done
done >seen

"${rustc[0]}" --version
cat seen
[ "$(cat seen)" = "$wanted" ] || { echo "the behaviour has changed" >&2; exit 1; }
