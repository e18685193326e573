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

# code LANGUAGE: prints the lines of the Markdown code blocks in this language.
code() {
  sed -n "/^\`\`\`$1\$/,/^\`\`\`\$/{/^\`\`\`/!p}"
}

documents=$PWD/.local/share/doc/kvorum

use_archive() {
  [ "$(id -u)" != 0 ]
  mkdir .local
  tar -xf /artifacts/*.tar.gz -C .local --strip-components 1
  PATH=$PWD/.local/bin:$PATH
  sed -n '/^## Quick start/,/^## /p' "$documents/README.md" >quick-start
  code console <quick-start >session
  grep -q '^\$ kvorum-jepsen' session

  grep '^kvorum cluster local' quick-start | bash >cluster.log 2>&1 &
  await grep KVORUM_ENDPOINTS cluster.log
  # In a pipe, `kvorum get` doesn't end the line. On a busy machine, the election after the kill can take long.
  KVORUM_DEADLINE=120s bash -ec "$(sed -n 's/^\$ /echo; /p' session)" 2>&1 | grep . | tee output

  # In the README, … stands for any text. All other characters are literal.
  local pattern
  pattern=$(grep -v '^\$ ' session | without_timestamps | sed 's/[][\\*?+@!(]/\\&/g; s/…/*/g')
  # On a line of its own, it also stands for no line at all.
  pattern=${pattern//$'\n*'/*}
  # shellcheck disable=SC2053 # The right side is a pattern.
  [[ $(without_timestamps <output) == $pattern ]]
  echo "unpacking and the quick start took $SECONDS s"

  bash -ec 'source .local/share/bash-completion/completions/kvorum; complete -p kvorum'
  [ -f "$documents/proto/kvorum/v1/kv.proto" ]
}

# Needs the files that use_archive has unpacked.
test_own_cluster() {
  PATH=$PWD/.local/bin:$PATH
  mkdir own
  cd own
  kvorum cluster local --dir dev --port 7400 --tls >cluster.log 2>&1 &
  await grep KVORUM_ENDPOINTS cluster.log
  local as_root=(kvorum --deadline 120s --tls-ca dev/certs/ca.crt --tls-cert dev/certs/root.crt --tls-key dev/certs/root.key)
  echo 'a long password' | "${as_root[@]}" user create tester --password-stdin --grant write:keys:kvorum-jepsen/
  "${as_root[@]}" cluster split 0 --at kvorum-jepsen/80

  # These keys are next to the prefix. The rows of the scan include their versions.
  local key
  for key in a kvorum-jepsen kvorum-jepsen. kvorum-jepsen0 z; do "${as_root[@]}" put "$key" value; done
  "${as_root[@]}" --output json scan | grep '"key"' >before
  [ "$(wc -l <before)" = 5 ]

  cat >faults.toml <<'TOML'
[[fault]]
name = "pause node 1"
start = "kill -STOP $(cat dev/node-1.pid) && echo paused >>faults"
undo = "kill -CONT $(cat dev/node-1.pid) && echo resumed >>faults"
seconds = 3
TOML
  local run=(kvorum-jepsen --endpoints 127.0.0.1:7400 --tls-ca dev/certs/ca.crt)
  KVORUM_PASSWORD='a long password' "${run[@]}" --user tester --seconds 15 --faults faults.toml --out as-tester
  [ -s as-tester/report.html ]
  [ "$(head -1 faults)" = paused ]
  [ "$(tail -1 faults)" = resumed ]

  # No permission keeps root away from the other keys.
  "${run[@]}" --tls-cert dev/certs/root.crt --tls-key dev/certs/root.key --seconds 5 --out as-root
  "${as_root[@]}" --output json scan | grep '"key"' | diff before -
}

install_package() {
  local install=(apt-get install -qq --no-install-recommends -o Dpkg::Use-Pty=0 -o Dpkg::Options::=--force-unsafe-io)
  apt-get update -qq
  "${install[@]}" /artifacts/*.deb >/dev/null
  kvorum --version
  kvorum-jepsen --version
  # The unit's ExecReload needs the program kill, and object storage and sinks need the system's CAs.
  [ -x /bin/kill ]
  [ -s /etc/ssl/certs/ca-certificates.crt ]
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
