"""Writes or opens the fixture of three nodes that were killed during transfers between shards: see README.md.

Usage: killed_cluster.py write|open ARCHIVE PROGRAM
"""

import json
import os
import random
import signal
import sys
import tarfile
import tempfile
import threading
from contextlib import ExitStack, suppress
from functools import partial
from itertools import pairwise
from pathlib import Path

import kvorum
from fixture import archived, earlier_clock
from node import TIMEOUT_S, Node, expect, reserve_address, wait_until

NAMES = ["node-1", "node-2", "node-3"]
SHARDS = ["a", "m", "t"]
CLIENTS = 24
TRANSFERS_BEFORE_KILL = 300


def start(nodes):
    """Starts the nodes at new addresses, and returns these."""
    with ExitStack() as stack:
        addresses = [reserve_address(stack) for _ in nodes]
        endpoints = ",".join(addresses)
        for node, address in zip(nodes, addresses, strict=True):
            node.start(f"--join {endpoints}", listen=address)
            node.environment["KVORUM_ENDPOINTS"] = endpoints
    return endpoints


def transfer(txn, name, source, target):
    """Moves one unit between two accounts, and writes a receipt into the shard of each."""
    for account, amount in [(source, -1), (target, 1)]:
        txn.put_json(account, (txn.get_json(account) or 0) + amount)
        txn.put_json(f"{account[0]}/receipt/{name}", {"account": account, "amount": amount})


def transfer_until_killed(endpoints, number, acknowledged):
    choices = random.Random(number)
    with kvorum.connect(endpoints, deadline_s=5) as client, suppress(kvorum.UnavailableError, kvorum.UndeterminedError):
        for count in range(sys.maxsize):
            name = f"{number}-{count}"
            source, target = [f"{shard}/account/{number}" for shard in choices.sample(SHARDS, 2)]
            client.transact(partial(transfer, name=name, source=source, target=target))
            acknowledged.append(name)


def write(nodes, archive):
    for node in nodes:
        node.environment.update(earlier_clock())
    endpoints = start(nodes)
    nodes[0].run("cluster init --split-key m --split-key t")
    nodes[0].run("index create amounts --prefix m/receipt/ --kind sum --on $.account --measure $.amount --wait")
    acknowledged = []
    clients = [
        threading.Thread(target=transfer_until_killed, args=(endpoints, number, acknowledged))
        for number in range(CLIENTS)
    ]
    for client in clients:
        client.start()
    wait_until("enough transfers are acknowledged", lambda: len(acknowledged) >= TRANSFERS_BEFORE_KILL)
    # No node may outlive another one, or it would finish the other's transactions.
    for node in nodes:
        node.process.send_signal(signal.SIGSTOP)
    for node in nodes:
        node.kill()
    for client in clients:
        client.join()

    Path("acknowledged.json").write_text(json.dumps(acknowledged))
    with tarfile.open(archive, "w:xz") as tar:
        for name in [*NAMES, "acknowledged.json"]:
            tar.add(name, filter=archived)


def check_transfers(client):
    """Checks that each transfer is complete or absent, and that none is lost."""
    amounts, sums = {}, {}
    for shard in SHARDS:
        for row in client.scan(prefix=f"{shard}/receipt/"):
            receipt = json.loads(row.value)
            amounts.setdefault(row.key.decode().split("/")[-1], []).append(receipt["amount"])
            sums[receipt["account"]] = sums.get(receipt["account"], 0) + receipt["amount"]
    expect({name: found for name, found in amounts.items() if sorted(found) != [-1, 1]}, {})
    expect(set(json.loads(Path("acknowledged.json").read_text())) - amounts.keys(), set())
    rows = [row for shard in SHARDS for row in client.scan(prefix=f"{shard}/account/")]
    expect({row.key.decode(): json.loads(row.value) for row in rows}, sums)


def use(nodes, archive):
    with tarfile.open(archive) as tar:
        tar.extractall()
    for node in nodes:
        checked = node.objects(f"doctor --data {node.data}")[0]["checked"]
        stored_rows = int(checked.rpartition("stored rows: ")[2])
        assert stored_rows < TRANSFERS_BEFORE_KILL, "the transfers should be only in the Raft log"

    with kvorum.connect(start(nodes), deadline_s=TIMEOUT_S) as client:
        check_transfers(client)
        # These writes wait for all locks that the killed nodes have left.
        for number in range(CLIENTS):
            for source, target in pairwise(SHARDS):
                accounts = {"source": f"{source}/account/{number}", "target": f"{target}/account/{number}"}
                client.transact(partial(transfer, name=f"new-{number}-{source}", **accounts))
        check_transfers(client)
    nodes[0].run("index verify amounts")
    log = "".join(node.log() for node in nodes)
    assert "recovering an abandoned transaction" in log, "the fixture has no prepared transaction"
    expect([line for line in log.splitlines() if " ERROR " in line], [])


def main():
    if len(sys.argv) != 4 or sys.argv[1] not in ("write", "open"):
        sys.exit(__doc__)
    action, archive, program = sys.argv[1], Path(sys.argv[2]).resolve(), Path(sys.argv[3]).resolve()
    if action == "write" and archive.exists():
        sys.exit(f"{archive} exists. Delete it only if its version has not been released")
    with tempfile.TemporaryDirectory() as directory, ExitStack() as stack:
        os.chdir(directory)
        nodes = [stack.enter_context(Node(program, name, os.environ)) for name in NAMES]
        (write if action == "write" else use)(nodes, archive)


if __name__ == "__main__":
    main()
