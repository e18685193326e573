"""Generates the tables of the page on sizing from the counts of `scripts/sim sizing`."""

import json
import statistics

from docs_pages import fill, paragraph, read, table

RESULTS, PAGE = "docs/results/sizing/results.json", "docs/reference/sizing.md"
LOADS = {"idle": "idle", "puts": "puts", "gets": "gets", "transactions": "transactions", "subscriber": "puts and a subscriber"}
WORK = {"messages": "Messages", "bytes": "Bytes", "entries": "Log entries", "syncs": "Syncs", "oracle_requests": "Oracle requests"}
TIMESTAMPS_PER_S = 4096 * 1000


def collect(directory, run):
    clusters = [json.loads(path.read_text(encoding="utf-8")) for path in sorted(directory.glob("*.json"), key=lambda path: int(path.stem))]
    return {"counts": {"commit": run["commit"], **clusters[0], "results": [row for cluster in clusters for row in cluster["results"]]}}


def sizes(part):
    return sorted({row["nodes"] for row in part["results"]})


def rates(part, load, nodes, kind, is_oracle=None):
    """Returns the count per second of each node. `is_oracle` selects only the oracle's node, or only the others."""
    rows = [row for row in part["results"] if (row["load"], row["nodes"]) == (load, nodes) and is_oracle in (None, row["oracle"])]
    return [row["work"].get(kind, 0) / part["seconds"] for row in rows]


def counts(part):
    def cell(values):
        return f"{statistics.mean(values):,.0f} / {max(values):,.0f}"

    leads = {row["leads"] for row in part["results"]}
    led = "one shard" if leads == {1} else f"{min(leads)} to {max(leads)} shards"
    about = (
        f"Counted at commit {part['commit']}, for {part['seconds']} simulated seconds, with a round trip of {part['round_trip_ms']} ms "
        f"and {part['rate']:,} operations per second for each node. Each node led {led} of user keys."
    )
    rows = [[label, nodes, *(cell(rates(part, load, nodes, kind)) for kind in WORK)] for load, label in LOADS.items() for nodes in sizes(part)]
    return f"{paragraph(about)}\n\n{table(['Load', 'Nodes', *WORK.values()], rows)}"


def oracle(part):
    def cell(load, nodes):
        own, others = (statistics.mean(rates(part, load, nodes, "messages", is_oracle)) for is_oracle in (True, False))
        return f"{sum(rates(part, load, nodes, 'oracle_requests')):,.0f} / {own / others:.1f}"

    rows = [[label, *(cell(load, nodes) for nodes in sizes(part))] for load, label in LOADS.items()]
    return table(["Load", *(f"{nodes} nodes" for nodes in sizes(part))], rows)


def timestamps(part):
    nodes, rows = sizes(part)[-1], []
    for load in ["puts", "transactions", "subscriber"]:
        each = statistics.mean(rates(part, load, nodes, "timestamps")) / part["rate"]
        rows.append([LOADS[load], f"{each:.2f}", f"{TIMESTAMPS_PER_S / each / 1e6:.1f} million"])
    return table([f"Load, {nodes} nodes", "Timestamps for an operation (counted)", "Operations per second (calculated)"], rows)


def files():
    part = json.loads(read(RESULTS)).get("counts")
    tables = {"counts": counts, "oracle": oracle, "timestamps": timestamps}
    return {PAGE: fill(PAGE, {name: draw(part) if part else "No results are stored." for name, draw in tables.items()})}
