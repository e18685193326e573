"""Checks the results of an upgrade to next-release.patch. Run it with scripts/test upgrade.

Usage: verify.py OLD_PROGRAM NEW_PROGRAM RESULTS
"""

import re
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

from node import TIMEOUT_S, expect, reserve_address

GREETING = re.compile(r"greeting-\d+-\d+")
DENIED = 7


def run(*words, refusal=None):
    line = [*words, "--deadline", f"{TIMEOUT_S}s"]
    done = subprocess.run(line, capture_output=True, text=True, check=False, timeout=2 * TIMEOUT_S)
    assert done.returncode == (DENIED if refusal else 0) and (refusal or "") in done.stderr, done
    if refusal:
        print(f"refused as expected: {done.stderr.strip()}")
    return done.stdout


def serve(stack, program, data, address, *options):
    with open(f"{data}.log", "w") as log:
        words = [program, "serve", "--data", data, "--listen", address, "--http", "none", *options]
        stack.callback(stack.enter_context(subprocess.Popen(words, stdout=log, stderr=log)).kill)


def read_files(directory):
    return {path: (path.stat().st_size, path.stat().st_mtime_ns) for path in directory.rglob("*")}


def sent_greetings(log):
    before, _, after = log.read_text().rpartition("the harness is installing")
    assert not GREETING.search(before), f"{log}: the new call was used before the upgrade was finalised"
    return set(GREETING.findall(after))


def main(old, new, results):
    logs = sorted(results.glob("nodes/*.log"))
    directories = [results / "data" / log.stem for log in logs]
    files = read_files(directories[0])
    run(old, "serve", "--data", directories[0], "--listen", "127.0.0.1:0", "--http", "none", refusal="has version")
    assert read_files(directories[0]) == files, "the old program has changed the directory"

    with ExitStack() as stack:
        spare, *addresses = [reserve_address(stack) for _ in range(len(logs) + 1)]
        cluster, backups = ",".join(addresses), results / "backups"
        # After this restart, greetings from the earlier logs can only come from the disks.
        for directory, address in zip(directories, addresses):
            serve(stack, new, directory, address, "--join", cluster)
        run(old, "put", "old-client", "works", "--endpoints", cluster)
        stored = set(GREETING.findall(run(old, "cluster", "events", "--output", "json", "--endpoints", cluster)))
        expect([len(sent_greetings(log) & stored) for log in logs], [1] * len(logs))
        print(f"each node has answered the new call, and the new field has their replies: {sorted(stored)}")

        run(new, "backup", "create", backups, "--endpoints", cluster)
        serve(stack, old, results / "data/empty", spare)
        run(old, "backup", "restore", backups, "--endpoints", spare, refusal="this program supports only")
        run(new, "backup", "restore", backups, "--endpoints", spare, refusal="the cluster has only version")
        expect(run(old, "export", "--endpoints", spare), "")


if __name__ == "__main__":
    if len(sys.argv) != 4:
        sys.exit(__doc__)
    main(*map(Path, sys.argv[1:]))
