"""Prints the tables of `scripts/sim sizing`.

usage: sizing.py FILE...

Each file has the counts of one simulated cluster.
"""

import json
import pathlib
import statistics
import sys
from typing import Any

from pages import table

LOADS = ["idle", "puts", "gets", "transactions", "subscriber"]
WORK = {"messages": "Messages", "bytes": "Bytes", "entries": "Log entries", "syncs": "Syncs", "oracle_requests": "Oracle requests"}

Cluster = dict[str, Any]


def rates(cluster: Cluster, load: str, kind: str) -> list[float]:
    """Returns the count per second of each node."""
    return [row["work"].get(kind, 0) / cluster["seconds"] for row in cluster["results"] if row["load"] == load]


def row(cluster: Cluster, load: str) -> list[str]:
    work = [rates(cluster, load, kind) for kind in WORK]
    timestamps = statistics.mean(rates(cluster, load, "timestamps")) / cluster["rate"]
    return [
        load,
        str(len(work[0])),
        *(f"{statistics.mean(nodes):,.0f} / {max(nodes):,.0f}" for nodes in work),
        "" if load == "idle" else f"{timestamps:.2f}",
    ]


def main(*paths: str) -> None:
    clusters = [json.loads(pathlib.Path(path).read_text(encoding="utf-8")) for path in paths]
    print(f"Counts per second of the average node / the busiest node, with {clusters[0]['rate']} operations per second for each node:\n")
    rows = [row(cluster, load) for load in LOADS for cluster in clusters]
    print(table(["Load", "Nodes", *WORK.values(), "Timestamps for an operation"], rows))


if __name__ == "__main__":
    main(*sys.argv[1:])
