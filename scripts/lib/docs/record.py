"""The recorded figures in docs/results. They all describe one commit."""

import datetime
import json
import os
import pathlib
import platform
import re
from typing import Any

from pages import read, write

PERFORMANCE = "docs/results/performance.json"
EVIDENCE = "docs/results/evidence.json"

Json = dict[str, Any]


def load(path: pathlib.Path) -> Json:
    content: Json = json.loads(path.read_text(encoding="utf-8"))
    return content


def stored(path: str) -> Json:
    """Returns the commit, the date, the machine and the `parts` of a record."""
    record: Json = json.loads(read(path))
    return record


def this_machine() -> str:
    cpus = pathlib.Path("/proc/cpuinfo")
    model = re.search(r"model name\s*: (.*)", cpus.read_text()) if cpus.exists() else None
    memory_gib = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE") / 2**30
    return f"one machine with {os.cpu_count()} cores ({model[1] if model else platform.machine()}) and {memory_gib:.0f} GiB of memory"


def store(path: str, commit: str, parts: Json) -> None:
    """Adds parts to a record. Its other parts are kept if they are from the same commit, and for timings, the same machine."""
    old, machine = stored(path), this_machine()
    is_same_series = old["commit"] == commit and (path == EVIDENCE or old["machine"] == machine)
    if is_same_series:
        machine = old["machine"] if machine in old["machine"] else f"{old['machine']}, and {machine}"
    record = {
        "commit": commit,
        "date": datetime.datetime.now(datetime.timezone.utc).date().isoformat(),
        "machine": machine,
        "parts": (old["parts"] if is_same_series else {}) | parts,
    }
    # Each row gets one line.
    text = json.dumps(record, indent=2)
    text = re.sub(r"(?<=\n {8})\{.*?\n {8}\}", lambda row: json.dumps(json.loads(row[0])), text, flags=re.DOTALL)
    write({path: text + "\n"})


def origin(record: Json) -> str:
    return f"commit {record['commit']} ({record['date']}), on {record['machine']}"


def problems() -> list[str]:
    performance, evidence = stored(PERFORMANCE)["commit"], stored(EVIDENCE)["commit"]
    if performance == evidence:
        return []
    advice = "run scripts/bench --write-docs or scripts/release evidence, so that both describe the same code"
    return [f"the performance is recorded at commit {performance}, and the evidence at {evidence}: {advice}"]
