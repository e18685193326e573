# The steps that scripts/release verify runs inside a minimal Debian system. The argument is the name of a function.
# shellcheck shell=bash
set -euo pipefail
trap 'echo "error: this command has failed: $BASH_COMMAND" >&2' ERR
set -o errtrace
cd /home/ada

# await COMMAND...: repeats the command until it succeeds, for up to a minute after the start of this step.
await() {
  until "$@" >/dev/null 2>&1; do
    [ "$SECONDS" -lt 60 ] || { cat ./*.log && return 1; }
    sleep 0.1
  done
}

without_timestamps() {
  sed -E 's/[0-9]{5,}/TIMESTAMP/g'
}

use_archive() {
  [ "$(id -u)" != 0 ]
  mkdir .local
  tar -xf /artifacts/*.tar.gz -C .local --strip-components 1
  PATH=$PWD/.local/bin:$PATH
  sed -n '/^## Quick start/,/^## /p' .local/share/doc/kvorum/README.md >quick-start
  # shellcheck disable=SC2016 # The backticks are Markdown.
  sed -n '/^```console/,/^```$/{/^```/!p}' quick-start >session
  grep -q '^\$ kvorum' session

  grep '^kvorum cluster local' quick-start | bash >cluster.log 2>&1 &
  await grep KVORUM_ENDPOINTS cluster.log
  # In a pipe, `kvorum get` doesn't end the line.
  bash -ec "$(sed -n 's/^\$ /echo; /p' session)" | grep . | tee output
  grep -v '^\$ ' session | without_timestamps >expected
  without_timestamps <output | diff expected -
  echo "unpacking and the quick start took $SECONDS s"
  [ "$SECONDS" -lt 60 ]

  bash -ec 'source .local/share/bash-completion/completions/kvorum; complete -p kvorum'
}

install_package() {
  local install=(apt-get install -qq --no-install-recommends -o Dpkg::Use-Pty=0 -o Dpkg::Options::=--force-unsafe-io)
  apt-get update -qq
  "${install[@]}" /artifacts/*.deb >/dev/null
  kvorum --version
  [ ! -L /etc/systemd/system/multi-user.target.wants/kvorum.service ]
  "${install[@]}" python3-venv man-db >/dev/null
  man kvorum-cluster-init | grep -e --nodes
}

install_wheel() {
  python3 -m venv venv
  venv/bin/pip install --quiet --no-index --find-links /wheels /artifacts/*.whl
}

use_package_and_wheel() {
  # systemd would create this StateDirectory.
  install -d -o kvorum -g kvorum -m 700 /var/lib/kvorum
  sed -n 's/^ExecStart=//p' /lib/systemd/system/kvorum.service | runuser -u kvorum -- sh >node.log 2>&1 &
  await runuser -u ada -- kvorum put from/package 1
  runuser -u ada -- venv/bin/python - <<'PYTHON'
import kvorum
from kvorum.testing import TestStore

client = kvorum.connect("127.0.0.1:7400")
assert client.get("from/package").text() == "1"
client.put("from/wheel", "2")
with TestStore() as store:
    assert store.client().get("from/wheel") is None
PYTHON
  [ "$(kvorum get from/wheel)" = 2 ]

  # Removing the package keeps the data.
  dpkg --purge kvorum
  [ ! -e /usr/bin/kvorum ]
  [ -n "$(ls /var/lib/kvorum)" ]
}

"$1"
