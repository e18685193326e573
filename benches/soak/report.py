"""The verdict and the plots of a soak test."""

import json
from statistics import fmean

import charts

SURVIVOR, VICTIMS = 0, (1, 2)
TOLERANCE = 0.1
# Transaction outcomes and Raft log entries are kept for up to 20 minutes, which must fit into the first third.
MIN_DURATION_S = 3600
# The share of its planned operations that each kind of work must complete in each period.
MIN_PROGRESS = 0.8
PROGRESS_PERIOD_S = 300
# Clients retry, so a kill causes few failures.
MAX_FAILED_SHARE = 0.01
# These counts are small, and vary with the timing of their sweeps. An object that is never deleted adds two thirds.
OBJECT_TOLERANCE = 0.25
JUDGED = {"memory_mib": "Memory, MiB", "disk_mib": "Disk, MiB", "descriptors": "File descriptors", "tasks": "Tasks"}
PLOTTED = {**JUDGED, "log_mib": "Raft log, MiB", "tables": "Table files", "threads": "Threads", "leaders": "Shards led"}


def periods(run, count):
    """Divides the samples into periods of equal length."""
    parts = [[] for _ in range(count)]
    for sample in run["samples"]:
        parts[min(count - 1, (sample["at_s"] - 1) * count // run["duration_s"])].append(sample)
    return parts


def quantities(sample):
    """Returns the values that must level off, by their name and tolerance."""
    values = {}
    for field, title in JUDGED.items():
        values[f"{title} (node {SURVIVOR + 1})", TOLERANCE] = sample["nodes"][SURVIVOR][field]
        values[f"{title} (all nodes)", TOLERANCE] = sum(node[field] for node in sample["nodes"])
    return values | {(f"Stored {name}", OBJECT_TOLERANCE): count for name, count in sample["objects"].items()}


def trends(run):
    """Yields each quantity's name, its means in the last two thirds, and its tolerance."""
    _, *thirds = [list(map(quantities, third)) for third in periods(run, 3)]
    for name, tolerance in thirds[0][0] if all(thirds) else []:
        yield name, *(fmean(values[name, tolerance] for values in third) for third in thirds), tolerance


def total(samples, field, kind):
    return sum(sample[field].get(kind, 0) for sample in samples)


def failures(run):
    if run["aborted"]:
        yield run["aborted"]
        return
    parts = periods(run, max(1, run["duration_s"] // PROGRESS_PERIOD_S))
    period_s = run["duration_s"] / len(parts)
    for kind, rate in run["ops_per_s"].items():
        done, number = min((total(part, "done", kind), number) for number, part in enumerate(parts))
        if done < MIN_PROGRESS * rate * period_s:
            yield f"{kind}: only {done} of {rate * period_s:.0f} operations succeeded in the period from {number * period_s:.0f} s"
        max_failed = max(len(run["kills"]), int(MAX_FAILED_SHARE * rate * run["duration_s"]))
        if (failed := total(run["samples"], "failed", kind)) > max_failed:
            yield f"{kind}: {failed} operations have failed, over the limit of {max_failed}"
    for name, before, last, tolerance in trends(run) if run["duration_s"] >= MIN_DURATION_S else []:
        if abs(last - before) > tolerance * before:
            yield f"{name}: changed from {before:.1f} to {last:.1f}"


def summary(run, failed):
    lines = [f"{run['program']}; {run['duration_s'] // 60} min, {len(run['kills'])} kills.", ""]
    led = sum(not any(sample["nodes"][index]["leaders"] for index in VICTIMS) for sample in run["samples"])
    lines += [
        f"Node {SURVIVOR + 1} was never killed, and was the only leader in {led} of {len(run['samples'])} samples.",
        "",
    ]
    lines += ["| Mean | Second third | Last third | Change | Limit |", "| --- " * 5 + "|"]
    for name, before, last, tolerance in trends(run):
        change = f"{last / before - 1:+.1%}" if before else ""
        lines.append(f"| {name} | {before:.1f} | {last:.1f} | {change} | {tolerance:.0%} |")
    lines += ["", "| Work | Planned per second | Succeeded | Failed |", "| --- " * 4 + "|"]
    for kind, rate in run["ops_per_s"].items():
        lines.append(
            f"| {kind} | {rate:g} | {total(run['samples'], 'done', kind):,} | {total(run['samples'], 'failed', kind):,} |"
        )
    if failed:
        verdict = "FAILED:\n\n" + "\n".join(f"- {failure}" for failure in failed)
    elif run["duration_s"] < MIN_DURATION_S:
        verdict = f"All kinds of work made progress. Growth was NOT CHECKED, because that needs {MIN_DURATION_S // 60} minutes."
    else:
        verdict = "Passed: all kinds of work made progress, and all resources levelled off."
    return "\n".join([*lines, "", verdict, ""])


def panels(sample):
    """Returns the values of a sample, by panel and line."""
    nodes = {
        f"node {index + 1}" + ", never killed" * (index == SURVIVOR): node for index, node in enumerate(sample["nodes"])
    }
    values = {title: {name: node[field] for name, node in nodes.items()} for field, title in PLOTTED.items()}
    values["Stored objects"] = sample["objects"]
    values["Operations per sample"] = {
        "succeeded": sum(sample["done"].values()),
        "failed": sum(sample["failed"].values()),
    }
    return values | {f"p99 of {kind}, ms": {"": p99_ms} for kind, p99_ms in sorted(sample["p99_ms"].items())}


def plot(run):
    lines = {}
    for sample in run["samples"]:
        for title, values in panels(sample).items():
            for name, value in values.items():
                lines.setdefault(title, {}).setdefault(name, []).append((sample["at_s"] / 60, value))
    kills = [kill["at_s"] / 60 for kill in run["kills"]]
    minutes = max([run["duration_s"], *(sample["at_s"] for sample in run["samples"])]) / 60
    return charts.over_time("Soak test. Dashed lines mark the kills.", lines, minutes, kills)


def progress_line(sample):
    usage = ", ".join(f"{field} {sample['nodes'][SURVIVOR][field]:.0f}" for field in PLOTTED)
    return (
        f"{sample['at_s']:5} s: {sum(sample['done'].values())} done, {sum(sample['failed'].values())} failed; {usage}"
    )


def write(run, directory):
    """Stores and prints the results, and returns whether the test has passed."""
    (directory / "soak.json").write_text(json.dumps(run) + "\n")
    failed = list(failures(run))
    (directory / "soak.md").write_text(text := summary(run, failed))
    (directory / "soak.svg").write_text(plot(run))
    print(f"\n{text}\nwritten: soak.md, soak.svg, soak.json and logs/ in {directory}")
    return not failed
