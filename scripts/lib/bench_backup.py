"""The measurements of `scripts/bench backup`."""

import argparse
import json
import os
import shutil
import statistics
import subprocess
import sys
import tempfile
import time
import zlib
from contextlib import contextmanager
from pathlib import Path

VALUE_BYTES = 1000
# The nodes have finished their compactions when they use less than this share of a core.
IDLE_CORES = 0.05
MAX_WAIT_S = 300
# The names of the figures in the stored results, and their headings.
COLUMNS = {
    "command_cpu_s": "command CPU s",
    "nodes_cpu_s": "nodes CPU s",
    "total_cpu_s": "total CPU s",
    "elapsed_s": "elapsed s",
    "command_peak_mib": "command MiB",
    "node_peak_mib": "node MiB",
}


class Cluster:
    def __init__(self, program, nodes):
        self.command = [program, "--deadline=2m", "--endpoints", ",".join(node["grpc"] for node in nodes)]
        self.processes = [Path(f"/proc/{node['pid']}") for node in nodes]

    def cpu_s(self):
        fields = [(process / "stat").read_text().rpartition(")")[2].split() for process in self.processes]
        return sum(int(field[11]) + int(field[12]) for field in fields) / os.sysconf("SC_CLK_TCK")

    def peak_mib(self):
        texts = [(process / "status").read_text() for process in self.processes]
        return max(int(text.partition("VmHWM:")[2].split()[0]) for text in texts) / 1024

    def wait_until_idle(self):
        """Returns the CPU time of the nodes at the start of their first idle seconds."""
        for _ in range(MAX_WAIT_S // 2):
            before_s = self.cpu_s()
            time.sleep(2)
            if self.cpu_s() - before_s < 2 * IDLE_CORES:
                return before_s
        sys.exit(f"the nodes are still busy after {MAX_WAIT_S} s")

    def fill(self, size_mib):
        with subprocess.Popen([*self.command, "import", "-"], stdin=subprocess.PIPE, stdout=subprocess.DEVNULL) as run:
            for number in range((size_mib << 20) // VALUE_BYTES):
                value = os.urandom(VALUE_BYTES).hex().encode()
                run.stdin.write(b'{"key":"row/%010d","value_hex":"%s"}\n' % (number, value))
        if run.returncode != 0:
            sys.exit("the import has failed")

    def checksum(self):
        checksum = 0
        with subprocess.Popen([*self.command, "export"], stdout=subprocess.PIPE) as run:
            while chunk := run.stdout.read(1 << 20):
                checksum = zlib.crc32(chunk, checksum)
        if run.returncode != 0:
            sys.exit("the export has failed")
        return checksum

    def measure(self, *arguments):
        """Runs `kvorum backup`, and returns the values of COLUMNS."""
        self.wait_until_idle()
        for process in self.processes:
            # This resets the peak memory.
            (process / "clear_refs").write_text("5")
        before_s = self.cpu_s()
        began_s = time.monotonic()
        run = subprocess.Popen([*self.command, "backup", *arguments], stdout=subprocess.DEVNULL)
        _, status, usage = os.wait4(run.pid, 0)
        elapsed_s = time.monotonic() - began_s
        if status != 0:
            sys.exit(f"backup {arguments[0]} has failed")
        command_s = usage.ru_utime + usage.ru_stime
        nodes_s = self.wait_until_idle() - before_s
        return [command_s, nodes_s, command_s + nodes_s, elapsed_s, usage.ru_maxrss / 1024, self.peak_mib()]


@contextmanager
def new_cluster(program):
    with tempfile.TemporaryDirectory() as directory:
        description = Path(directory, "cluster/cluster.json")
        command = [program, "cluster", "local", "--nodes=3", "--no-restart", "--dir", description.parent]
        with subprocess.Popen(command, stdout=subprocess.DEVNULL) as supervisor:
            try:
                while not description.exists():
                    if supervisor.poll() is not None:
                        sys.exit("the cluster has not started")
                    time.sleep(0.1)
                yield Cluster(program, json.loads(description.read_text())["nodes"])
            finally:
                supervisor.terminate()


def measure_program(program, options):
    """Returns the medians of COLUMNS for the backup and for the restore."""
    rounds = {"backup": [], "restore": []}
    with tempfile.TemporaryDirectory() as directory:
        location = Path(directory, "backups")
        key = ["--key-file", Path(directory, "key")] if options.encrypt else []
        if key:
            subprocess.run([program, "backup", "create-key", key[1]], check=True, stdout=subprocess.DEVNULL)
        with new_cluster(program) as cluster:
            cluster.fill(options.mib)
            for _ in range(options.rounds):
                shutil.rmtree(location, ignore_errors=True)
                rounds["backup"].append(cluster.measure("create", location, *key))
            checksum = cluster.checksum()
        for _ in range(options.rounds):
            with new_cluster(program) as cluster:
                rounds["restore"].append(cluster.measure("restore", location, *key))
                if cluster.checksum() != checksum:
                    sys.exit("the restored rows differ from the original ones")
    return {step: [statistics.median(column) for column in zip(*rows)] for step, rows in rounds.items()}


def print_row(name, values):
    print(f"{name:18}" + "".join(f"{value:15.2f}" for value in values), flush=True)


def stored_rows(size_mib, program, measured):
    rows = []
    for step, values in measured.items():
        figures = {name: round(value, 1) for name, value in zip(COLUMNS, values)}
        rows.append({"mib": size_mib, "program": program, "step": step, **figures})
    return rows


def main():
    parser = argparse.ArgumentParser(prog="scripts/bench backup")
    parser.add_argument("program")
    parser.add_argument("--baseline")
    parser.add_argument("--mib", type=int, default=2048)
    parser.add_argument("--rounds", type=int, default=1)
    parser.add_argument("--encrypt", action="store_true")
    parser.add_argument("--out", type=Path)
    options = parser.parse_args()

    print(f"{options.mib} MiB".ljust(18) + "".join(f"{column:>15}" for column in COLUMNS.values()), flush=True)
    measured = measure_program(options.program, options)
    for step, values in measured.items():
        print_row(step, values)
    results = stored_rows(options.mib, "current", measured)

    if options.baseline:
        baseline = measure_program(options.baseline, options)
        for step, values in baseline.items():
            print_row(f"{step}, baseline", values)
            print_row(f"{step}, ratio", [new / max(old, 0.01) for new, old in zip(measured[step], values)])
        results += stored_rows(options.mib, "baseline", baseline)

    if options.out:
        options.out.mkdir(parents=True, exist_ok=True)
        (options.out / f"{options.mib}.json").write_text(json.dumps(results), encoding="utf-8")


if __name__ == "__main__":
    main()
