"""Writes or uses the fixture of a cluster version: see README.md. tests/cluster/upgrades/fixtures.rs runs this program.

Usage: fixture.py write|open|restore ARCHIVE PROGRAM
"""

import asyncio
import json
import os
import sys
import tarfile
import tempfile
import time
from pathlib import Path

import features
import workflows
from node import TIMEOUT_S, WRITTEN_AT, Node, expect

# A node creates these files again. They are large, or describe the machine.
OMITTED = ("reserve", "LOG", "OPTIONS")
BACKUP = "backups --key-file backup.key"


def earlier_clock():
    """Returns the environment of a process whose clock begins at WRITTEN_AT."""
    library = next(Path("/usr/lib").glob("*/faketime/libfaketimeMT.so.1"), None)
    if library is None:
        sys.exit("libfaketime is missing: install it, for example with `apt-get install libfaketime`")
    offset_s = int(WRITTEN_AT.timestamp() - time.time())
    return {"LD_PRELOAD": str(library), "FAKETIME": f"{offset_s:+}", "FAKETIME_DONT_FAKE_MONOTONIC": "1"}


def archived(member):
    member.uid, member.gid, member.uname, member.gname = 0, 0, "", ""
    return None if Path(member.name).name.startswith(OMITTED) else member


def write(node, archive):
    node.environment.update(earlier_clock())
    node.start()
    notes = features.write(node) | asyncio.run(asyncio.wait_for(workflows.write(node), TIMEOUT_S))
    node.run("backup create-key backup.key")
    node.run(f"backup create {BACKUP}")
    node.stop()
    # The following writes are only in the Raft log, and in the incremental backup.
    node.start()
    features.write_last_changes(node)
    node.run(f"backup create {BACKUP} --incremental")
    node.kill()
    Path("notes.json").write_text(json.dumps(notes, indent=2))
    with tarfile.open(archive, "w:xz") as tar:
        for name in ["data", "standby", "backups", "backup.key", "etcd.snapshot", "notes.json"]:
            tar.add(name, filter=archived)


def use(node, archive, is_restore):
    with tarfile.open(archive) as tar:
        tar.extractall(members=[member for member in tar if not (is_restore and member.name.startswith("data"))])
    notes = json.loads(Path("notes.json").read_text()) | {"is_prerelease": archive.name.startswith("commit-")}
    node.start()
    if is_restore:
        node.run("backup verify etcd.snapshot")
        # The fixtures have users, but were written without TLS.
        node.run(f"backup restore {BACKUP} --allow-without-tls")
    else:
        features.use_history(node, notes)
        node.run(f"backup create {BACKUP} --incremental")
    features.use(node, notes)
    asyncio.run(asyncio.wait_for(workflows.use(node, notes), TIMEOUT_S))
    node.stop()
    features.use_access(node, notes)
    expect([line for line in node.log().splitlines() if " ERROR " in line or "can't be decoded" in line], [])


def main():
    if len(sys.argv) != 4 or sys.argv[1] not in ("write", "open", "restore"):
        sys.exit(__doc__)
    action, archive, program = sys.argv[1], Path(sys.argv[2]).resolve(), Path(sys.argv[3]).resolve()
    if action == "write" and archive.exists():
        sys.exit(f"{archive} exists. Delete it only if its version has not been released")
    if action != "write" and not archive.exists():
        sys.exit(f"{archive} is missing: run scripts/test upgrade --write-fixture")
    with tempfile.TemporaryDirectory() as directory, Node(program, "data", os.environ) as node:
        os.chdir(directory)
        if action == "write":
            write(node, archive)
        else:
            use(node, archive, action == "restore")


if __name__ == "__main__":
    main()
