# Functions for all scripts. Use `source` after `set -euo pipefail`.
# shellcheck shell=bash

root=$(cd "$(dirname "${BASH_SOURCE[0]}")/.." && pwd)

# The target directory: CARGO_TARGET_DIR, or target/ in the repository.
target_dir=${CARGO_TARGET_DIR:-$root/target}
export CARGO_TARGET_DIR=$target_dir

# The packages to build, test and lint: all except the protobuf generator and the benchmark.
# All scripts use the same selection, so that they share one build of the dependencies.
# shellcheck disable=SC2034 # Used by the scripts.
workspace=(--workspace --exclude kvorum-bench --exclude kvorum-proto-generator
  --features "kvorum-examples/embedded kvorum-examples/sqlite kvorum-examples/testing")

# The path of the kvorum command that cargo builds.
# shellcheck disable=SC2034 # Used by the scripts.
kvorum_bin=$target_dir/debug/kvorum

# say WORDS...: prints the title of a section.
say() {
  if [ -t 1 ]; then printf '\n\033[1m== %s\033[0m\n' "$*"; else printf '\n== %s\n' "$*"; fi
}

# fail WORDS...: prints an error and exits.
fail() {
  printf 'error: %s\n' "$*" >&2
  exit 1
}

# measured_commit: prints the current commit. Fails if the code has uncommitted changes, because results would then be
# attributed to the wrong code.
measured_commit() {
  git -C "$root" diff --quiet HEAD -- . ':!docs' ':!*.md' || fail "commit your changes first: the results name their commit"
  git -C "$root" rev-parse --short=8 HEAD
}

# need COMMAND HINT: exits with the hint if the command is not installed.
need() {
  command -v "$1" >/dev/null 2>&1 || fail "$1 is missing: $2"
}

# help_if_asked "$@": for --help, prints the comment at the top of the script and exits.
help_if_asked() {
  case ${1:-} in
    -h | --help)
      sed -n '2,/^[^#]/{s/^# \{0,1\}//;t print;d;:print;p}' "$0"
      exit 0
      ;;
  esac
}
