# Functions for all scripts. Use `source` after `set -euo pipefail`.
# shellcheck shell=bash

root=$(cd "$(dirname "${BASH_SOURCE[0]}")/../.." && pwd)

# The target directory: CARGO_TARGET_DIR, or target/ in the repository.
target_dir=${CARGO_TARGET_DIR:-$root/target}
export CARGO_TARGET_DIR=$target_dir

# The packages to build and test. They share one build with a plain `cargo build`: see tests/workspace-hack.
workspace=(--workspace --exclude kvorum-proto-generator --features kvorum-examples/all)
# The long tests measure the memory of nodes, so they need the allocator of a release.
if [ -n "${KVORUM_WITH_JEMALLOC:-}" ]; then workspace+=(--features kvorum/jemalloc); fi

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

skipped=()
# skip WHAT: records that something can't run on this machine, and why.
skip() {
  skipped+=("$1")
  echo "skipped: $1"
}

# report_success WHAT: prints the last lines of a successful run, with everything that was skipped.
report_success() {
  if [ ${#skipped[@]} -eq 0 ]; then
    say "All $1 passed in $SECONDS s"
  else
    say "The $1 that ran have passed in $SECONDS s. These were SKIPPED:"
    printf '  %s\n' "${skipped[@]}"
  fi
}

# Text that a program contains only if it has failpoints or injected bugs.
test_hooks=(KVORUM_FAILPOINT KVORUM_DELAY KVORUM_PANIC_KEY KVORUM_IGNORE_REMOVALS "running with an injected bug")

# check_release FILE: exits if this kvorum program has failpoints or injected bugs.
check_release() {
  local version hook
  version=$(with_rocksdb "$1" --version)
  if grep -E 'failpoints|injected-bugs' <<<"$version"; then fail "$1 is not a release: build it with scripts/release"; fi
  for hook in "${test_hooks[@]}"; do
    if grep -qF "$hook" "$1"; then fail "$1 is not a release, because it contains \"$hook\""; fi
  done
  echo "$1 has no failpoints and no injected bugs"
}

# measured_commit: prints the last commit that has changed the product or the benchmark, so that figures from later commits with
# the same code count as one series. Fails if this code or the test harness has uncommitted changes.
measured_commit() {
  local code_paths=(Cargo.toml Cargo.lock src proto benches ':!*.md')
  git -C "$root" diff --quiet HEAD -- jepsen "${code_paths[@]}" || fail "commit your changes first: the results name their commit"
  git -C "$root" log -1 --abbrev=8 --format=%h -- "${code_paths[@]}"
}

# need COMMAND HINT: exits with the hint if the command is not installed.
need() {
  command -v "$1" >/dev/null 2>&1 || fail "$1 is missing: $2"
}

# need_node: exits unless Node.js and npm are installed, and Node.js is recent enough.
need_node() {
  local minimum=26 version hint
  hint="install Node.js $minimum or later, with npm, from https://nodejs.org"
  need node "$hint"
  version=$(node --version)
  version=${version#v}
  [ "${version%%.*}" -ge "$minimum" ] || fail "Node.js $version is too old: $hint"
  need npm "$hint"
}

# wait_until SECONDS WHAT COMMAND...: repeats the command until it succeeds.
wait_until() {
  local until=$((SECONDS + $1)) what=$2
  shift 2
  until "$@"; do
    [ "$SECONDS" -lt "$until" ] || fail "timeout while waiting for $what"
    sleep 0.1
  done
}

# with_rocksdb COMMAND...: runs a command that may need the library in ROCKSDB_LIB_DIR.
with_rocksdb() {
  env ${ROCKSDB_LIB_DIR:+"LD_LIBRARY_PATH=$ROCKSDB_LIB_DIR${LD_LIBRARY_PATH:+:$LD_LIBRARY_PATH}"} "$@"
}

# install_packages PACKAGE...: installs the Debian packages that are missing, and disables the services that they add.
# Without apt-get, only lists the packages.
install_packages() {
  local package services link missing=() as_root=()
  if ! command -v apt-get >/dev/null 2>&1; then
    echo "this system has no apt-get: install the equivalents of these Debian packages yourself: $*"
    return
  fi
  for package in "$@"; do
    # shellcheck disable=SC2016 # ${Status} is expanded by dpkg-query.
    [ "$(dpkg-query -W -f '${Status}' "$package" 2>/dev/null || true)" = "install ok installed" ] || missing+=("$package")
  done
  [ ${#missing[@]} -gt 0 ] || return 0
  if [ "$(id -u)" != 0 ]; then
    command -v sudo >/dev/null 2>&1 || fail "run as root, or install: ${missing[*]}"
    as_root=(sudo)
  fi
  echo "installing ${missing[*]}"
  services=$(enabled_services)
  "${as_root[@]}" apt-get update -qq
  "${as_root[@]}" env DEBIAN_FRONTEND=noninteractive apt-get install -y -qq --no-install-recommends "${missing[@]}" >/dev/null

  # Debian enables and starts the services of new packages. The tests start their own servers.
  for link in $(comm -13 <(echo "$services") <(enabled_services)); do
    echo "disabling the new service ${link##*/}"
    if [[ $link == /etc/systemd/* ]]; then
      "${as_root[@]}" rm -f "$link"
      if [ -d /run/systemd/system ]; then "${as_root[@]}" systemctl stop "${link##*/}"; fi
    else
      "${as_root[@]}" invoke-rc.d --quiet "${link##*/S??}" stop
      "${as_root[@]}" update-rc.d "${link##*/S??}" disable
    fi
  done
}

# enabled_services: prints the links that start services when the machine boots.
enabled_services() {
  (shopt -s nullglob && printf '%s\n' /etc/systemd/system/*.wants/* /etc/rc2.d/S*) | sort
}

# provide_release_program: builds the release profile and sets KVORUM_BIN, unless this variable is already set.
provide_release_program() {
  [ -z "${KVORUM_BIN:-}" ] || return 0
  say "Build the release profile (the first build compiles RocksDB, about half an hour on two cores)"
  (cd "$root" && ROCKSDB_COMPILE=1 cargo build --locked --release --package kvorum --features jemalloc)
  KVORUM_BIN=$target_dir/release/kvorum
}

# provide_venv DIR: creates a virtual environment with the requirements on standard input, unless it is up to date.
provide_venv() {
  local requirements
  requirements=$(cat)
  if cmp -s - "$1/installed" <<<"$requirements"; then return; fi
  need python3 "install Python 3 with its venv module"
  echo "installing Python packages in $1"
  python3 -m venv --clear "$1"
  echo "$requirements" >"$1/requirements.txt"
  "$1/bin/pip" install --quiet --disable-pip-version-check --requirement "$1/requirements.txt"
  mv "$1/requirements.txt" "$1/installed"
}

# provide_temporal_sdk DIR: creates a virtual environment with Temporal's server and Python SDK, unless it is up to date.
provide_temporal_sdk() {
  provide_venv "$1" <"$root/tests/cluster/temporal/requirements.txt"
}

# install_fault_tools: installs the tools for faults of networks, disks and clocks. Most of these faults need root, so
# this does nothing for other users. They can use clock faults if libfaketime is already installed.
install_fault_tools() {
  if [ "$(id -u)" = 0 ]; then install_packages iproute2 nftables libfaketime e2fsprogs util-linux; fi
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

# run_subcommand "$@": if the first argument is a subcommand, replaces this process with it. For example,
# `scripts/bench limits` runs scripts/lib/bench/limits.
run_subcommand() {
  local subcommand=$root/scripts/lib/${0##*/}/${1:-}
  # Files with an extension are helpers, not subcommands.
  if [[ ${1:-} != *.* && -f $subcommand ]]; then exec "$subcommand" "${@:2}"; fi
}
