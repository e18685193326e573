# The measurements of `scripts/bench limits`, which sources this file after it has checked the arguments.
# shellcheck shell=bash

work=$(mktemp -d)
supervisor=
# The process that replaces the third node.
replacement=
trap '[ $? = 0 ] || print_warnings; stop_cluster; rm -rf "$work"' EXIT

# Prints the last warnings and errors of the nodes, because their logs are about to be deleted.
print_warnings() {
  find "$work" -maxdepth 2 -name '*.log' -exec grep -hE 'WARN|ERROR' {} + | sort | tail -n 40 >&2 || echo "the nodes have logged no warnings" >&2
}

# start_cluster plain|tls: starts a new cluster. With TLS, the benchmark runs as a user whose permissions are checked.
start_cluster() {
  local options=() certs=$work/cluster/certs
  unset KVORUM_TLS_CA KVORUM_TLS_CERT KVORUM_TLS_KEY
  if [ "$1" = tls ]; then options=(--tls); fi
  "$KVORUM_BIN" cluster local --nodes 3 --dir "$work/cluster" --no-restart "${options[@]}" >/dev/null &
  supervisor=$!
  until [ -e "$work/cluster/cluster.json" ]; do
    kill -0 "$supervisor" || fail "the cluster has not started"
    sleep 0.1
  done
  KVORUM_ENDPOINTS=$(jq -r '[.nodes[].grpc] | join(",")' "$work/cluster/cluster.json")
  export KVORUM_ENDPOINTS
  [ "$1" = tls ] || return 0
  export KVORUM_TLS_CA=$certs/ca.crt KVORUM_TLS_CERT=$certs/root.crt KVORUM_TLS_KEY=$certs/root.key
  {
    "$KVORUM_BIN" role create bench
    "$KVORUM_BIN" role grant bench write keys bench/
    "$KVORUM_BIN" user create bench --role bench --no-password
    "$KVORUM_BIN" cert create-client bench --dir "$certs"
  } >/dev/null
  export KVORUM_TLS_CERT=$certs/bench.crt KVORUM_TLS_KEY=$certs/bench.key
}

stop_cluster() {
  [ -z "$replacement" ] || { kill "$replacement" && wait "$replacement"; } || echo "the new node did not stop cleanly" >&2
  replacement=
  [ -z "$supervisor" ] || { kill "$supervisor" && wait "$supervisor"; }
  supervisor=
  rm -rf "$work/cluster"
}

bench() { "$KVORUM_BIN" --output json bench "$@"; }

# The largest peak of the nodes' memory, in MiB.
peak_mib() {
  local pid
  for pid in $(jq ".nodes[0, 1].pid, ${replacement:-.nodes[2].pid}" "$work/cluster/cluster.json"); do
    awk '/^VmHWM/ { print int($2 / 1024) }' "/proc/$pid/status" || exit
  done | sort -n | tail -n 1
}

measure_tls() {
  local order mode load round=0
  for order in "plain tls" "tls plain" "plain tls" "tls plain" "plain tls"; do
    round=$((round + 1))
    for mode in $order; do
      start_cluster "$mode"
      for load in "put 64" "put 256" "get 64" "get 256"; do
        bench "${load% *}" --clients "${load#* }" --seconds 4 |
          jq -c --arg load "$load" --arg mode "$mode" --argjson round "$round" '{$load, $mode, $round, ops_per_s, errors}'
      done >>"$work/tls.json"
      stop_cluster
    done
  done
  echo "load and clients, errors, median ratio of the throughputs with and without TLS, ratios of all rounds"
  jq -sr 'group_by(.load)[] | (group_by(.round) | map(sort_by(.mode) | .[1].ops_per_s / .[0].ops_per_s * 100 | round / 100)) as $ratios |
    [.[0].load, (map(.errors) | add), ($ratios | sort[2]), ($ratios | tostring)] | @tsv' "$work/tls.json"
}

# The number of puts with this outcome, over all nodes.
count_puts() {
  local address
  for address in $(jq -r '.nodes[].http' "$work/cluster/cluster.json"); do curl -fsS "http://$address/metrics"; done |
    awk -v labels="kind=\"put\",outcome=\"$1\"" 'index($0, "kvorum_requests_total{" labels) { sum += $2 } END { print sum + 0 }'
}

# load PROCESSES CLIENTS SECONDS: writes with this many clients in each process, and prints a line of the table. The
# rates exclude the first sixth of the time, in which the processes start, and the last twelfth.
load() {
  local pids=() pid number samples=() share
  for number in $(seq "$1"); do
    # All processes draw the same random numbers. With one prefix, they would write the same keys at the same time.
    bench put --clients "$2" --seconds "$3" --prefix "bench/$number/" --keys $((100000 / $1)) >"$work/load-$number.json" &
    pids+=($!)
  done
  for share in 1/6 3/4; do
    sleep "$(jq -n "$3 * $share")"
    samples+=("[$(count_puts ok), $(count_puts overloaded), $(date +%s.%N)]")
  done
  for pid in "${pids[@]}"; do wait "$pid"; done
  jq -sr --arg clients $(($1 * $2)) --arg mib "$(peak_mib)" --argjson a "${samples[0]}" --argjson b "${samples[1]}" \
    '[$clients, ((0, 1) | ($b[.] - $a[.]) / ($b[2] - $a[2]) | round), (map(.p50_us) | max / 1000), (map(.p99_us) | max / 1000),
      (map(.errors) | add), $mib] | @tsv' "$work"/load-*.json
  rm "$work"/load-*.json
}

measure_overload() {
  start_cluster plain
  printf 'clients\tputs/s\trejected/s\tp50 ms\tp99 ms\terrors\tpeak MiB\n'
  load 1 16 2
  # A compaction runs about every 20 s, and takes a third of the throughput meanwhile. Each rate covers two compactions.
  load 1 256 54
  load 1 1024 54
  load 10 1024 54
  load 1 1024 54
  load 10 1024 54
  for _ in 1 2 3; do load 1 16 1; done
  load 20 1024 24
  for _ in 1 2 3; do load 1 16 1; done
  stop_cluster
}

# Prints MIB of records of 4 KiB, with the keys in random order.
random_records() {
  python3 -c '
import base64, os, sys
for _ in range(int(sys.argv[1]) * 256):
    sys.stdout.buffer.write(b"{\"id\":\"%s\",\"more\":\"%s\"}\n" % (os.urandom(16).hex().encode(), base64.b64encode(os.urandom(3036))))
' "$1"
}

# digest FILE: copies its input to its output. Writes the number of lines to FILE, and a checksum that ignores their order.
digest() {
  python3 -c '
import pathlib, sys, zlib
lines = checksum = 0
for line in sys.stdin.buffer:
    lines, checksum = lines + 1, checksum + zlib.crc32(line)
    sys.stdout.buffer.write(line)
pathlib.Path(sys.argv[1]).write_text(f"{lines} {checksum}\n")
' "$1"
}

import_records() { random_records "$1" | digest "$work/written" | "$KVORUM_BIN" import --key id - >/dev/null; }

is_healthy() { "$KVORUM_BIN" status >/dev/null 2>&1; }

kill_and_restart() {
  jq '.nodes[].pid' "$work/cluster/cluster.json" | xargs kill -9
  kill "$supervisor"
  wait "$supervisor"
  "$KVORUM_BIN" cluster local --dir "$work/cluster" --no-restart >/dev/null &
  supervisor=$!
  wait_until 600 "the restart" is_healthy
  wait_until 60 "the new process IDs in cluster.json" peak_mib >/dev/null
}

# is_replaced ID: succeeds if each shard has three replicas on other nodes than this one.
is_replaced() {
  "$KVORUM_BIN" --output json cluster shards | jq -se --argjson id "$1" 'all(.replicas - [$id] | length == 3)' >/dev/null && is_healthy
}

destroy_and_rebuild() {
  local id pid address directory
  IFS=$'\t' read -r id pid address directory < <(jq -r '.nodes[2] | [.id, .pid, .grpc, .data] | @tsv' "$work/cluster/cluster.json")
  kill -9 "$pid"
  wait_until 60 "node $id to exit" test ! -e "/proc/$pid"
  rm -r "$directory"
  "$KVORUM_BIN" serve --data "$directory" --listen "$address" --http none --join "$KVORUM_ENDPOINTS" >"$work/replacement.log" 2>&1 &
  replacement=$!
  wait_until 3600 "the rebuild" is_replaced "$id"
}

compare_records() {
  "$KVORUM_BIN" checksum --wait 1h >/dev/null
  "$KVORUM_BIN" export --format lines | digest "$work/read" >/dev/null
  diff "$work/written" "$work/read" || fail "the exported values differ from the imported ones"
}

# step COMMAND...: runs the command, and prints a line of the table.
step() {
  local began=$SECONDS mib
  "$@"
  mib=$(peak_mib)
  printf '%s\t%s\t%s\n' "${1//_/ }" $((SECONDS - began)) "$mib"
  [ "$mib" -le "$KVORUM_MEMORY_MIB" ] || fail "a node has used $mib MiB of memory; the limit is $KVORUM_MEMORY_MIB MiB"
}

measure_recovery() {
  need python3 "install Python 3"
  export KVORUM_MEMORY_MIB=512
  start_cluster plain
  printf 'step\tseconds\tpeak MiB\n'
  step import_records "$1"
  step kill_and_restart
  step destroy_and_rebuild
  step compare_records
  stop_cluster
}

if [ "${1:-}" = recovery ]; then
  say "Recovery"
  measure_recovery "${2:-10240}"
fi
if [ "${1:-tls}" = tls ]; then
  say "TLS"
  measure_tls
fi
if [ "${1:-overload}" = overload ]; then
  say "Overload"
  measure_overload
fi
