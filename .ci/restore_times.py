"""Gives the files that haven't changed since the last run their modification times of that run.

Cargo compares these times, so in a fresh clone it would compile every crate again. Changed files keep their new times.

usage: restore_times.py RECORD
"""

import hashlib
import json
import os
import pathlib
import subprocess
import sys


def tracked_files() -> list[pathlib.Path]:
    listing = subprocess.run(["git", "ls-files", "-z"], check=True, capture_output=True, text=True).stdout
    paths = map(pathlib.Path, listing.split("\0"))
    return [path for path in paths if path.is_file() and not path.is_symlink()]


def main(record: pathlib.Path) -> None:
    last_times: dict[str, int] = json.loads(record.read_text()) if record.exists() else {}
    times: dict[str, int] = {}
    for path in tracked_files():
        version = f"{hashlib.sha256(path.read_bytes()).hexdigest()} {path}"
        time_ns = last_times.get(version, path.stat().st_mtime_ns)
        os.utime(path, ns=(time_ns, time_ns))
        times[version] = time_ns

    record.parent.mkdir(parents=True, exist_ok=True)
    unfinished = record.with_suffix(".new")
    unfinished.write_text(json.dumps(times))
    unfinished.replace(record)


if __name__ == "__main__":
    main(pathlib.Path(sys.argv[1]))
