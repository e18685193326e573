"""Generates the tables of the page on sizing from the results of `scripts/sim sizing` and `scripts/bench backup`."""

import json
import statistics

from pages import fill, origin, paragraph, read, table

RESULTS, PAGE = "docs/results/sizing/results.json", "docs/reference/sizing.md"
LOADS = {"idle": "idle", "puts": "puts", "gets": "gets", "transactions": "transactions", "subscriber": "puts and a subscriber"}
WORK = {"messages": "Messages", "bytes": "Bytes", "entries": "Log entries", "syncs": "Syncs", "oracle_requests": "Oracle requests"}
TIMESTAMPS_PER_S = 4096 * 1000
BACKUP_RESULTS = "docs/results/backup/results.json"
TERABYTE_BYTES = 10**12


def collect(directory, run):
    clusters = [json.loads(path.read_text(encoding="utf-8")) for path in sorted(directory.glob("*.json"), key=lambda path: int(path.stem))]
    return {"counts": {"commit": run["commit"], **clusters[0], "results": [row for cluster in clusters for row in cluster["results"]]}}


def collect_backups(directory, run):
    paths = sorted(directory.glob("*.json"), key=lambda path: int(path.stem))
    rows = [row for path in paths for row in json.loads(path.read_text(encoding="utf-8"))]
    return {"backups": {**run, "results": rows}}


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


def backup_costs(part):
    rows = []
    for row in sorted(part["results"], key=lambda row: (row["step"], row["mib"])):
        cpu = [f"{row[name]:.1f} s" for name in ("command_cpu_s", "nodes_cpu_s", "total_cpu_s")]
        memory = [f"{row[name]:,.0f} MiB" for name in ("command_peak_mib", "node_peak_mib")]
        rows.append([row["step"], f"{row['mib']:,} MiB", *cpu, *memory])
    header = ["", "Values", "CPU, command", "CPU, three nodes", "CPU, total", "Peak memory, command", "Peak memory, a node"]
    return "\n\n".join([paragraph(origin(part)), table(header, rows)])


def terabyte_times(part):
    current = [row for row in part["results"] if row["program"] == "current"]
    largest_mib = max(row["mib"] for row in current)
    factor = TERABYTE_BYTES / (largest_mib << 20)
    rows = []
    for row in current:
        if row["mib"] == largest_mib:
            cpu = [f"{row[name] * factor / 3600:.1f} h" for name in ("command_cpu_s", "nodes_cpu_s")]
            rows.append([row["step"], *cpu])
    return table(["One terabyte", "CPU, command (calculated)", "CPU, all nodes together (calculated)"], rows)


def files():
    part = json.loads(read(RESULTS)).get("counts")
    tables = {"counts": counts, "oracle": oracle, "timestamps": timestamps}
    parts = {name: draw(part) if part else "No results are stored." for name, draw in tables.items()}
    backups = json.loads(read(BACKUP_RESULTS)).get("backups")
    for name, draw in {"backups": backup_costs, "terabyte": terabyte_times}.items():
        parts[name] = draw(backups) if backups else "No results are stored."
    return {PAGE: fill(PAGE, parts)}
