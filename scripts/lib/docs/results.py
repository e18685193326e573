"""Generates the tables and the chart for the results of benchmarks.

usage: results.py backup|bench|sizing DIR COMMIT [NOTE]

Combines the results in DIR into one file in docs/results, and updates the pages. `scripts/bench --write-docs`,
`scripts/bench backup --write-docs` and `scripts/sim sizing` call this script after their runs. If DIR lacks a section of the
benchmark, or the section has failed, its stored results are kept.
NOTE is a sentence that is shown with the results, for example about an unusual build.
"""

import datetime
import json
import os
import pathlib
import platform
import re
import statistics
import sys

import charts
import evidence
import overview
import sizing
from pages import fill, origin, paragraph, read, series, table, write

BENCH = "docs/results/bench/results.json"
PERFORMANCE = "docs/reference/performance.md"
BENCHMARKS = "docs/reference/benchmarks.md"
MAX_PERFORMANCE_LINES = 150
CHART_TEXT = "Throughput and p99 latency of kvorum and etcd."

# The loads of the full benchmark that the page shows, and their names there. The curve shows the puts.
OPERATIONS = {
    "get": "get",
    "txn of 2 puts, 2 shards": "transaction with two puts",
    "rmw, 10000 keys": "read-modify-write, 10,000 keys",
    "rmw, 64 keys": "read-modify-write, 64 keys",
    "rmw, 1 key": "read-modify-write, one key",
    "consume puts, 1 consumer": "change delivered to one subscriber",
    "consume puts, 10 consumers": "change delivered, total of ten subscribers",
    "txn with a shared counter, 2 shards": "transaction over two shards, with a shared counter",
}
# The title of each part of the benchmark, and its loads.
PARTS = {
    "curve": ("Puts", {"put": "put"}),
    "operations": ("Other operations", OPERATIONS),
    "etcd_api": ("Through etcd's API", {"put": "put through etcd's API", "get": "get through etcd's API"}),
    "delay": ("With a delay between the nodes", {
        "2 ms: put": "put, round trip of 2 ms",
        "20 ms: put": "put, round trip of 20 ms",
        "20 ms, 6 shards: put": "put, 20 ms, six shards",
        "20 ms, 6 shards: txn of 2 puts, 2 shards": "transaction with two puts, 20 ms, six shards",
    }),
    "ycsb": ("YCSB", {f"YCSB {letter}": f"YCSB {letter}" for letter in "ABCDEF"}),
}
# The parts that don't compare maximum rates. Their results are on the page BENCHMARKS.
OTHER_PARTS = ["tpcc", "transactions", "fixed_rate", "growth", "failover", "scale", "resize"]
COST_PARTS = ["scale", "resize"]
# The fields that only the rows of COST_PARTS have, and their headings.
COSTS = {"busiest_cpu_us": "Busiest node, µs", "entries": "Entries", "messages": "Messages", "syncs": "Syncs"}


def deviations(part):
    """Says how a part differs from the default method."""
    rounds, seconds, shards = part.get("rounds", 3), part.get("round_seconds", 4), part.get("shards", 1)
    timing = f" Rounds: {rounds}" + (f", of {seconds} s each." if part["results"] else ".")
    return timing * ((rounds, seconds) != (3, 4)) + f" Run with `--shards {shards}`." * (shards != 1)


def provenance(part):
    return paragraph(origin(part) + deviations(part))


def pairs(results, name):
    """Returns the name, the number of clients, and the rows of kvorum and etcd for each load. etcd's row may be None."""
    rows = [row for row in results.get(name, {}).get("results", []) if row.get("reads") in (None, "leader")]
    by_load = {(row["operation"], row["clients"], row["system"]): row for row in rows}
    return [
        (label, clients, row, by_load.get((operation, clients, "etcd")))
        for wanted, label in PARTS[name][1].items()
        for (operation, clients, system), row in by_load.items()
        if operation == wanted and system == "kvorum"
    ]


def has_latency(row):
    return bool(row) and not row["operation"].startswith("import")


def rate(row):
    return f"{row['ops_per_s']:,.0f}" if row else ""


def p99(row):
    return f"{row['p99_us'] / 1000:,.1f} ms" if has_latency(row) else ""


def ratio(own, etcd):
    return own["ops_per_s"] / etcd["ops_per_s"]


def clients_text(count):
    return f"{count:,} client{'s' * (count != 1)}"


def ratio_range(loads):
    ratios = [ratio(own, etcd) for _, _, own, etcd in loads]
    low, high = f"{min(ratios):.1f}", f"{max(ratios):.1f}"
    return low if low == high else f"{low} to {high}"


def bench_tables(results):
    blocks = [provenance(results["curve"])]
    for name, (title, _) in PARTS.items():
        if not (loads := pairs(results, name)):
            continue
        blocks.append(f"### {title}")
        if provenance(results[name]) != blocks[0]:
            blocks.append(provenance(results[name]))
        if name == "curve":
            blocks.append(f"![{CHART_TEXT}](../images/performance.svg)")
        rows = [
            [label, f"{clients:,}", rate(own), rate(etcd), f"{ratio(own, etcd):.2f}" if etcd else "", p99(own), p99(etcd)]
            for label, clients, own, etcd in loads
        ]
        blocks.append(table(["Operation", "Clients", "kvorum: per s", "etcd: per s", "Ratio", "kvorum: p99", "etcd: p99"], rows))
        errors = [sum(load[side].get("errors", 0) for load in loads if load[side]) for side in (2, 3)]
        if any(errors):
            blocks.append(f"Failed operations: {errors[0]:,} in kvorum, and {errors[1]:,} in etcd.")
        if memory := results[name]["peak_memory_kib"]:
            peaks = f"The largest node of kvorum used {memory['kvorum'] >> 10} MiB of memory, and that of etcd {memory['etcd'] >> 10} MiB."
            blocks.append(paragraph(peaks))
    return "\n\n".join(blocks)


def scale_table(part):
    def cost(value):
        return "unknown" if value is None else f"{value:,.{3 if value < 10 else 1}f}"

    rows = [
        [row["operation"], f"{row['clients']:,}", row["system"], rate(row), p99(row), cost(row["server_cpu_us_per_op"]),
         *(cost(row["costs_per_op"][field]) for field in COSTS), f"{row['errors']:,}"]
        for row in part["results"]
    ]
    return table(["Operation", "Clients", "System", "Per s", "p99", "All nodes, µs", *COSTS.values(), "Errors"], rows)


def other_part(name, part):
    """Returns the results of one of OTHER_PARTS."""
    if not part:
        return "No results are stored."
    blocks = [provenance(part)]
    rows = [
        [row["operation"], row["system"], rate(row), f"{row['p50_us'] / 1000:,.1f} ms" if has_latency(row) else "", p99(row),
         f"{row['server_cpu_us_per_op']:,.1f} µs", f"{row['errors']:,}"]
        for row in part["results"]
    ]
    if rows and name in COST_PARTS:
        blocks.append(scale_table(part))
    elif rows:
        size = f"{part['growth_keys']:,} keys" if name == "growth" else f"{part['fixed_ops_per_s']:,} per second"
        if name == "tpcc":
            size = f"{part['results'][0]['clients']:,} clients"
        blocks.append(table([f"Operation, {size}", "System", "Per s", "p50", "p99", "Server CPU time", "Errors"], rows))
    if part["metrics"]:
        blocks.append(table(["Metric", "Value"], [[metric, f"{value:,.1f}"] for metric, value in part["metrics"].items()]))
    return "\n\n".join(blocks)


def etcd_advantages(results):
    """Returns the loads in which etcd has the higher rate, and those in which it has the lower p99 latency."""
    loads = [load for name in PARTS for load in pairs(results, name) if load[3]]
    faster = [load for load in loads if ratio(*load[2:]) < 1]
    sooner = [load for load in loads if has_latency(load[2]) and load[3]["p99_us"] < load[2]["p99_us"]]
    return loads, faster, sooner


def shards_text(counts):
    return "one shard" if counts == [1] else f"{series(counts)} shards"


def sharded_text(results):
    """Returns a list with the paragraphs that compare several shards and independent clients with etcd."""
    scale, rows, losses, errors = results.get("scale", {}), {}, {}, 0
    is_overloaded = False
    for is_independent, field, measure in [(False, "ops_per_s", "rate"), (True, "p99_us", "p99 latency"), (True, "server_cpu_us_per_op", "CPU time")]:
        for operation, name in charts.SHARDED_OPERATIONS.items():
            if not (loads := charts.by_shards(scale, operation, is_independent)):
                continue
            label = f"{measure} of {'independent ' * is_independent}{name}"
            rows[label] = {shards: own[field] / etcd[field] for shards, own, etcd in loads}
            errors += sum(own["errors"] + etcd["errors"] for _, own, etcd in loads)
            slowest = min(row["ops_per_s"] for _, *pair in loads for row in pair)
            is_overloaded |= is_independent and slowest < 0.9 * scale["fixed_ops_per_s"]
            if worse := [shards for shards, value in rows[label].items() if (value > 1 if is_independent else value < 1)]:
                losses.setdefault(shards_text(worse), []).append(f"the {label}")
    if not rows:
        return []
    counts = sorted({shards for row in rows.values() for shards in row})
    cells = [[label, *(f"{row[shards]:.2f}" if shards in row else "" for shards in counts)] for label, row in rows.items()]
    verdict = " ".join(
        f"**With {shards}, etcd is better** in {'all these comparisons' if len(labels) == len(rows) else series(labels)}."
        for shards, labels in losses.items()
    ) or "etcd is better in none of these comparisons."
    overload = "Some clusters could not keep this rate, so their latencies mostly show the backlog. " * is_overloaded
    text = (
        f"Independent clients send {scale['fixed_ops_per_s']:,} requests per second at random moments, over many connections. "
        f"{overload}A transaction writes two keys, in two shards if there are several. {verdict}{' Some operations failed.' * bool(errors)} "
        "All these clusters have three nodes."
    )
    return [table(["kvorum divided by etcd", *(shards_text([shards]) for shards in counts)], cells), paragraph(text)]


def advantages_text(results):
    def names(loads):
        by_label = {}
        for label, clients, _, _ in loads:
            by_label.setdefault(label, []).append(clients)
        counts = {label: "".join(f"{count:,}, " for count in all[:-1]) + clients_text(all[-1]) for label, all in by_label.items()}
        return "; ".join(f"{label} ({text})" for label, text in counts.items()) or "none of the loads above"

    _, faster, sooner = etcd_advantages(results)
    lists = [f"**etcd has the higher rate:** {names(faster)}.", f"**etcd has the lower p99 latency:** {names(sooner)}."]
    return "\n\n".join(map(paragraph, lists))


def readme_performance(results):
    if "overview" in results:
        return overview.readme(results["overview"])
    curve = results["curve"]
    return paragraph(
        f"With one shard, kvorum executed {ratio_range(pairs(results, 'curve'))} times as many puts per second as etcd {curve['etcd']}, at "
        f"commit {curve['commit']}, on one shared machine with {curve['cores']} cores. No comparison with PostgreSQL is stored yet."
    )


def benchmarks_page(results):
    parts = {name: other_part(name, results.get(name)) for name in OTHER_PARTS}
    parts["scale"] = "\n\n".join([parts["scale"], *sharded_text(results)])
    section = results.get("overview")
    parts["overview"] = f"{provenance(section)}\n\n{overview.figures(section)}" if section else "No results are stored."
    return fill(BENCHMARKS, parts)


def files():
    """Returns the new text of each file."""
    bench = json.loads(read(BENCH))
    performance = fill(PERFORMANCE, {"results": bench_tables(bench), "advantages": advantages_text(bench)})
    if performance.count("\n") > MAX_PERFORMANCE_LINES:
        sys.exit(f"error: {PERFORMANCE} would have more than {MAX_PERFORMANCE_LINES} lines")
    return {
        **sizing.files(),
        PERFORMANCE: performance,
        BENCHMARKS: benchmarks_page(bench),
        "README.md": fill("README.md", {"performance": readme_performance(bench), "correctness": evidence.readme(evidence.stored())}),
        "docs/images/performance.svg": charts.curve(bench["curve"]["results"]),
        **({overview.CHART: overview.chart(bench["overview"])} if "overview" in bench else {}),
        **evidence.files(),
    }


def load(path):
    return json.loads(path.read_text(encoding="utf-8"))


def this_run(commit):
    """Returns the commit, the date and a description of this machine."""
    cpus = pathlib.Path("/proc/cpuinfo")
    model = re.search(r"model name\s*: (.*)", cpus.read_text()) if cpus.exists() else None
    memory_gib = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE") / 2**30
    machine = f"a machine with {os.cpu_count()} cores ({model[1] if model else platform.machine()}) and {memory_gib:.0f} GiB of memory"
    date = datetime.datetime.now(datetime.timezone.utc).date().isoformat()
    return {"commit": commit, "date": date, "machine": machine, "cores": os.cpu_count()}


def collect_bench(directory, run):
    fields = ["operation", "clients", "system", "reads", "ops_per_s", "p50_us", "p99_us", "server_cpu_us_per_op", "errors"]
    if os.environ.get("ROCKSDB_LIB_DIR"):
        run = {**run, "note": f"kvorum used RocksDB as a shared library. {run.get('note', '')}".strip()}
    settings = ["rounds", "round_seconds", "shards", "growth_keys", "fixed_ops_per_s", "peak_memory_kib"]
    results = json.loads(read(BENCH))
    for name in ["overview", *PARTS, *OTHER_PARTS]:
        path = directory / f"{name.replace('_', '-')}.json"
        if not path.exists() or (part := load(path))["error"]:
            print(f"{path.stem}: no new results")
            continue
        if name == "overview" and not overview.is_complete(part):
            print("overview: not stored, because the chart needs all its loads from one run")
            continue
        # The pages show only the current program.
        part["results"] = [row for row in part["results"] if row["system"] != "baseline"]
        if name == "overview":
            # The pages don't show the ratios.
            rows, part["metrics"] = part["results"], {}
        else:
            rows = [{field: row[field] for field in fields + ["costs_per_op"] * (name in COST_PARTS)} for row in part["results"]]
        peer = {"etcd": part["etcd_version"].split()[-1]} if any(row["system"] == "etcd" for row in rows) else {}
        if part["postgres_version"]:
            peer["postgres"] = part["postgres_version"].split()[0]
        metrics = {metric: statistics.median(rounds) for metric, rounds in part["metrics"].items()}
        results[name] = {**run, **peer, **{field: part[field] for field in settings}, "metrics": metrics, "results": rows}
    return results


def to_json(results):
    """Formats results with one line for each row."""
    text = json.dumps(results, indent=2)
    return re.sub(r"(?<=\n {6})\{.*?\n {6}\}", lambda row: json.dumps(json.loads(row[0])), text, flags=re.S) + "\n"


def main(kind, directory, commit, note=None):
    path, collect = {
        "backup": (sizing.BACKUP_RESULTS, sizing.collect_backups),
        "bench": (BENCH, collect_bench),
        "sizing": (sizing.RESULTS, sizing.collect),
    }[kind]
    run = this_run(commit) | ({"note": note} if note else {})
    write({path: to_json(collect(pathlib.Path(directory), run))})
    write(files())


if __name__ == "__main__":
    main(*sys.argv[1:])
