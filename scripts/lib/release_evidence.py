"""Summarises the runs of one part of `scripts/release evidence`.

usage: release_evidence.py store|print PART DIR
"""

import json
import pathlib
import sys

import docs_evidence
import docs_results
from docs_pages import write
from docs_results import load

MIN_WORKLOAD_SECONDS = 3600


def summarise_run(results):
    faults = [fault["nemesis"] for fault in results["faults"] if not fault["error"]]
    return {
        **{field: results["parameters"][field] for field in ["workload", "seed", "seconds", "nodes"]},
        "operations": sum(counts["ok"] for counts in results["counts"].values()),
        "faults": len(faults),
        "fault_kinds": sorted(set(faults)),
        "result": results["valid"],
    }


def workloads(directory):
    runs = [summarise_run(load(path.with_name("results.json"))) for path in sorted(directory.glob("runs/*/report.html"))]
    return {"unfinished_runs": len(list(directory.glob("runs/*"))) - len(runs), "runs": runs}


def bugs(directory):
    """Requires that all bugs were found, each in its last attempt."""
    runs = []
    for bug in docs_evidence.bug_effects():
        if attempts := sorted(directory.glob(f"runs/{bug}-*"), key=lambda path: int(path.name.split("-")[-1])):
            last = load(attempts[-1] / "results.json")
            anomalies = sorted({anomaly["name"] for anomaly in last["verdict"]["anomalies"] + last["findings"]})
            runs.append({"bug": bug, "workload": last["parameters"]["workload"], "attempts": len(attempts), "anomalies": anomalies})
    return {"runs": runs}


def simulator_output(directory):
    return [json.loads(line) for line in (directory / "runs.jsonl").read_text(encoding="utf-8").splitlines()]


def simulation(directory):
    lines = simulator_output(directory)
    if len(lines) < 2 or "totals" not in lines[-1]:
        sys.exit("error: nothing was stored, because the simulation has not finished")
    totals = lines.pop()["totals"]
    seeds = [line["parameters"]["seed"] for line in lines]
    return {
        "first_seed": min(seeds),
        "last_seed": max(seeds),
        "verdicts": {"valid": totals["valid"], "unknown": len(totals["unknown_seeds"]), "invalid": len(totals["invalid_seeds"])},
        "invalid_seeds": totals["invalid_seeds"],
        "simulated_s": round(totals["simulated_s"]),
        "operations": totals["successful_operations"],
        "faults": sum(totals["faults"].values()),
        "fault_kinds": sum(map(bool, totals["faults"].values())),
        "crashed_steps": sum(map(bool, totals["crashed_at"].values())),
        "steps": len(totals["crashed_at"]),
    }


def simulated_bugs(directory):
    return {"runs": simulator_output(directory)}


def gaps(name, runs, directory):
    """Yields everything that the runs of a part should cover, but don't."""
    if name.endswith("bugs"):
        yield from sorted(set(docs_evidence.bug_effects()) - {run["bug"] for run in runs})
    if name == "workloads":
        covered = {item for run in runs for item in [run["workload"], *run["fault_kinds"]]}
        for file in ["workloads.txt", "faults.txt"]:
            yield from (item for item in (directory / file).read_text().split() if item not in covered)
        if (seconds := sum(run["seconds"] for run in runs)) < MIN_WORKLOAD_SECONDS:
            yield f"{MIN_WORKLOAD_SECONDS - seconds} of {MIN_WORKLOAD_SECONDS} seconds"


def main(action, name, directory):
    directory = pathlib.Path(directory)
    collect = {"workloads": workloads, "bugs": bugs, "simulation": simulation, "simulated-bugs": simulated_bugs}[name]
    origin = load(directory / "origin.json")
    part = docs_results.this_run(origin["commit"]) | origin | collect(directory)
    _, render = docs_evidence.PARTS[name]
    print(render(part))
    if action == "store":
        if missing := ", ".join(gaps(name, part.get("runs"), directory)):
            sys.exit(f"error: nothing was stored, because the runs lack: {missing}")
        write({docs_evidence.RESULTS: docs_results.to_json(docs_evidence.stored() | {name: part})})
        write(docs_results.files())
    if name == "workloads" and any(run["result"] != "valid" for run in part["runs"]):
        sys.exit("error: not all runs are valid")


if __name__ == "__main__":
    main(*sys.argv[1:])
