"""The program in go/ uses etcd's own client while each node is killed in turn. It checks its invariants itself."""

import os

import pytest

from sandbox import request
from stores import Etcd, Kvorum

WORKLOADS = ("mutex", "election", "observer", "stm")
OPERATIONS_PER_PHASE = 20


def sharded_kvorum(sandbox):
    """The accounts are in two shards, and the locks are not in the shard of their counters."""
    return Kvorum(sandbox, init=["--split-key=account/3", "--split-key=election"])


@pytest.mark.parametrize("start_store", [Etcd, sharded_kvorum], ids=["etcd", "kvorum"])
def test_go_client(sandbox, start_store):
    store, address = start_store(sandbox), f"{sandbox.hosts[0]}:18080"
    program = sandbox.spawn("go-client", os.environ["GO_CLIENT_BIN"], address, *store.addresses)

    def counts():
        completed = request(address, "GET", "/progress")
        return [completed.get(workload, 0) for workload in WORKLOADS]

    def wait_for_progress():
        goals = [count + OPERATIONS_PER_PHASE for count in program.until("the program runs", counts)]
        program.until("all workloads make progress", lambda: all(count >= goal for count, goal in zip(counts(), goals)))

    wait_for_progress()
    for _ in range(2):
        for _ in store.each_node_killed():
            wait_for_progress()
    events = program.until("the history is checked", lambda: request(address, "GET", "/finish"))
    print(f"{events} events; operations: {dict(zip(WORKLOADS, counts()))}")
