#!/usr/bin/env bash
# jemalloc 5.3.1 silently lowers `tcache_max` to 32 KiB. Version 5.3.0 accepts up to 8 MiB, as the manual says.
#
# This option sets the largest block that a thread keeps in its own cache. A higher value is no error in 5.3.1, even with
# `abort_conf`. So settings that were tuned for 5.3.0 lose their effect, and an experiment with them measures only noise.
# The version in the crate tikv-jemalloc-sys 0.8.0, which kvorum uses, has the same limit.
#
# This script needs micromamba and conda-forge. The exit code is 1 if the behaviour has changed.
set -euo pipefail

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
cd "$work"

wanted='5.3.0: Maximum thread-cached size class: 262144
5.3.1: Maximum thread-cached size class: 32768'
for version in 5.3.0 5.3.1; do
  micromamba create --quiet --yes --prefix "$work/$version" --channel conda-forge "libjemalloc=$version" >/dev/null
  env LD_PRELOAD="$work/$version/lib/libjemalloc.so.2" MALLOC_CONF=abort_conf:true,tcache_max:262144,stats_print:true \
    true 2>statistics
  echo "$version: $(grep -E '^Maximum thread-cached|^<jemalloc>' statistics)"
done | tee seen
[ "$(cat seen)" = "$wanted" ]
