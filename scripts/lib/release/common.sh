# Functions for the subcommands of scripts/release. Use `source` after `set -euo pipefail`.
# shellcheck shell=bash
# shellcheck disable=SC2034 # The subcommands use the variables.

# shellcheck source=scripts/lib/common.sh
source "$(dirname "${BASH_SOURCE[0]}")/../common.sh"

# The programs are in this directory, and the artifacts in its subdirectory artifacts.
case $target_dir in
  /*) dist=$target_dir/dist ;;
  *) dist=$PWD/$target_dir/dist ;;
esac

# "yes" after the option --trial, which accepts programs that must not be distributed.
trial=no

# version_field FILE NAME: prints a line of `kvorum --version` without its name: "kvorum" for the version, or "commit:".
version_field() {
  "$1" --version | sed -n "s/^$2 //p"
}

# shared_libraries FILE: prints the paths of the libraries that a program or library loads, including the loader.
shared_libraries() {
  local libraries
  if [ "$(uname)" = Darwin ]; then
    otool -L "$1" | awk 'NR > 1 && $1 !~ /kvorum/ { print $1 }'
    return
  fi
  libraries=$(ldd "$1") || fail "$1 is not a program or a library for this machine"
  if grep 'not found' <<<"$libraries" >&2; then fail "$1 needs the libraries above: set LD_LIBRARY_PATH"; fi
  sed -nE 's|^[^/]*(/.*) \(0x.*|\1|p' <<<"$libraries"
}

# extra_libraries FILE: like shared_libraries, but without the parts of libc and of macOS.
extra_libraries() {
  shared_libraries "$1" |
    sed -E '\#/(ld-linux[^/]*|lib(c|m|dl|rt|pthread)\.so\.[0-9]+)$#d; \#^/usr/lib/.*\.dylib$#d; \#^/System/#d'
}

# check_libraries FILE: exits if a program or library needs more than libc, unless this is a trial.
check_libraries() {
  local extra
  extra=$(extra_libraries "$1")
  [ -z "$extra" ] || [ "$trial" = yes ] ||
    fail "$1 needs more than libc: ${extra//$'\n'/ }. Build it with scripts/release build, or add --trial."
}

# check_program FILE: exits if this kvorum program must not be distributed, unless this is a trial.
check_program() {
  check_libraries "$1"
  [ "$trial" = no ] || return 0
  check_release "$1"
  [ "$(version_field "$1" features:)" = "etcd, temporal, console, jemalloc" ] ||
    fail "$1 lacks some of the features of a release: build it with scripts/release build, or add --trial"
  check_committed "$1"
}

# check_harness FILE PROGRAM: exits if this kvorum-jepsen must not be distributed with this kvorum program. The harness names
# the failpoints that it sets in other programs, so check_release doesn't apply to it.
check_harness() {
  [ -x "$1" ] || fail "$1 is missing: run scripts/release build"
  check_libraries "$1"
  [ "$(version_field "$1" kvorum-jepsen)" = "$(version_field "$2" kvorum)" ] || fail "$1 and $2 have different versions: build both again"
}

# check_committed FILE: exits if this kvorum program was built with uncommitted changes, or doesn't name its commit.
check_committed() {
  [[ $(version_field "$1" commit:) =~ ^[0-9a-f]+$ ]] ||
    fail "$1 was not built from a commit: commit your changes and build it again, or add --trial"
}

# artifact_version FILE: prints the version for the names of this program's artifacts.
artifact_version() {
  if [ "$trial" = yes ]; then echo "$(version_field "$1" kvorum)-trial"; else version_field "$1" kvorum; fi
}

# set_source_date: makes the tools use the time of the commit instead of the current time.
set_source_date() {
  SOURCE_DATE_EPOCH=${SOURCE_DATE_EPOCH:-$(git -C "$root" log -1 --format=%ct)}
  export SOURCE_DATE_EPOCH
}

# check_source FILE [PATH...]: exits if this kvorum program was built from other code than the checkout has, or if one of
# the paths has changed since then, unless this is a trial.
check_source() {
  local commit
  [ "$trial" = no ] || return 0
  commit=$(version_field "$1" commit:)
  check_committed "$1"
  git -C "$root" diff --quiet "$commit" -- Cargo.toml Cargo.lock src proto "${@:2}" ':!*.md' ||
    fail "the code has changed since $1 was built from commit $commit: build it again, or add --trial"
}

# use_release_rocksdb: makes cargo link the library that scripts/release rocksdb has provided. Unlike RUSTFLAGS, these
# variables affect only the crates that depend on RocksDB, so cargo reuses all others.
use_release_rocksdb() {
  [ -d "$dist/rocksdb" ] || fail "$dist/rocksdb is missing: run scripts/release build"
  ROCKSDB_LIB_DIR=$(realpath "$dist/rocksdb")
  export ROCKSDB_LIB_DIR ROCKSDB_STATIC=1 KVORUM_RELEASE_ROCKSDB=1
  unset ROCKSDB_COMPILE
}

# provide_python_tools: installs the packaging tools from PyPI, and sets python_tools to the directory of their programs.
provide_python_tools() {
  install_packages python3 python3-venv
  python_tools=$dist/tools/bin
  [ -x "$python_tools/pip" ] || python3 -m venv "$dist/tools"
  "$python_tools/pip" install --quiet --disable-pip-version-check \
    maturin==1.17.3 wheel==0.48.0 'cyclonedx-python-lib[json-validation]==11.14.0'
}
