"""The measurements of `scripts/bench backup`.

A single node imports the rows and creates the first backup, because this takes a third of the work of three nodes. Each round
then restores this backup into a new cluster with three nodes, restarts them, and creates a backup of them.
"""

import argparse
import json
import os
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
MAX_WAIT_S = 1800
# The check of the memory. With both sizes, the files have their maximum size. The larger one exceeds the nodes' memory.
CHECKED_SIZES_MIB = [128, 512]
CHECKED_FILE_MIB = 2
CHECKED_NODE_MIB = 384
MAX_COMMAND_GROWTH = 1.25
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
        """Imports random rows. Returns the checksum that their export must have."""
        checksum = 0
        with subprocess.Popen([*self.command, "import", "-"], stdin=subprocess.PIPE, stdout=subprocess.DEVNULL) as run:
            for number in range((size_mib << 20) // VALUE_BYTES):
                value = os.urandom(VALUE_BYTES).hex().encode()
                line = b'{"key":"row/%010d","value_hex":"%s"}\n' % (number, value)
                checksum = zlib.crc32(line, checksum)
                run.stdin.write(line)
        if run.returncode != 0:
            sys.exit("the import has failed")
        return checksum

    def checksum(self):
        checksum = 0
        with subprocess.Popen([*self.command, "export"], stdout=subprocess.PIPE) as run:
            while chunk := run.stdout.read(1 << 20):
                checksum = zlib.crc32(chunk, checksum)
        if run.returncode != 0:
            sys.exit("the export has failed")
        return checksum

    def measure(self, *arguments):
        """Runs `kvorum backup`, and returns a figure for each of COLUMNS."""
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
        return {
            "command_cpu_s": command_s,
            "nodes_cpu_s": nodes_s,
            "total_cpu_s": command_s + nodes_s,
            "elapsed_s": elapsed_s,
            "command_peak_mib": usage.ru_maxrss / 1024,
            "node_peak_mib": self.peak_mib(),
        }


@contextmanager
def running_cluster(program, directory, nodes):
    """Starts a cluster, or restarts the one in `directory`."""
    description = Path(directory, "cluster.json")
    description.unlink(missing_ok=True)
    command = [program, "cluster", "local", f"--nodes={nodes}", "--no-restart", "--dir", directory]
    with subprocess.Popen(command, stdout=subprocess.DEVNULL) as supervisor:
        try:
            while not description.exists():
                if supervisor.poll() is not None:
                    sys.exit("the cluster has not started")
                time.sleep(0.1)
            yield Cluster(program, json.loads(description.read_text())["nodes"])
        finally:
            supervisor.terminate()


def measure_program(program, size_mib, options, create_arguments=(), checks_rows=True):
    """Returns the medians of the figures for the backup and for the restore."""
    rounds = {"backup": [], "restore": []}
    with tempfile.TemporaryDirectory() as directory:
        first_backup = Path(directory, "backup")
        key = []
        if options.encrypt:
            key = ["--key-file", Path(directory, "key")]
            subprocess.run([program, "backup", "create-key", key[1]], check=True, stdout=subprocess.DEVNULL)

        with tempfile.TemporaryDirectory() as work, running_cluster(program, Path(work, "cluster"), nodes=1) as cluster:
            checksum = cluster.fill(size_mib)
            create = [*cluster.command, "backup", "create", first_backup, *key, *create_arguments]
            subprocess.run(create, check=True, stdout=subprocess.DEVNULL)

        for _ in range(options.rounds):
            with tempfile.TemporaryDirectory() as work:
                with running_cluster(program, Path(work, "cluster"), nodes=3) as cluster:
                    rounds["restore"].append(cluster.measure("restore", first_backup, *key))
                # The restart flushes the last restored rows, which would otherwise count for the backup.
                with running_cluster(program, Path(work, "cluster"), nodes=3) as cluster:
                    rounds["backup"].append(cluster.measure("create", Path(work, "backup"), *key, *create_arguments))
                    if checks_rows and cluster.checksum() != checksum:
                        sys.exit("the restored rows differ from the original ones")
    return {step: medians(figures) for step, figures in rounds.items()}


def medians(rounds):
    return {name: statistics.median(figures[name] for figures in rounds) for name in COLUMNS}


def print_headings(size_mib):
    print(f"{size_mib} MiB".ljust(18) + "".join(f"{heading:>15}" for heading in COLUMNS.values()), flush=True)


def print_row(label, figures):
    print(f"{label:18}" + "".join(f"{figures[name]:15.2f}" for name in COLUMNS), flush=True)


def stored_rows(size_mib, program, measured):
    rows = []
    for step, figures in measured.items():
        rounded = {name: round(value, 1) for name, value in figures.items()}
        rows.append({"mib": size_mib, "program": program, "step": step, **rounded})
    return rows


def check_memory(options):
    """Fails if a node exceeds its limit, or if the memory of a command grows with the data."""
    os.environ["KVORUM_MEMORY_MIB"] = str(CHECKED_NODE_MIB)
    results = []
    for size_mib in CHECKED_SIZES_MIB:
        print_headings(size_mib)
        measured = measure_program(options.program, size_mib, options, [f"--file-mib={CHECKED_FILE_MIB}"], checks_rows=False)
        for step, figures in measured.items():
            print_row(step, figures)
        results.append(measured)

    small, large = results
    for step in small:
        node_mib = max(small[step]["node_peak_mib"], large[step]["node_peak_mib"])
        if node_mib > CHECKED_NODE_MIB:
            sys.exit(f"during a {step}, a node has used {node_mib:.0f} MiB of memory; the limit is {CHECKED_NODE_MIB} MiB")
        growth = large[step]["command_peak_mib"] / small[step]["command_peak_mib"]
        if growth > MAX_COMMAND_GROWTH:
            sys.exit(f"the memory of a {step} has grown by a factor of {growth:.2f}; the limit is {MAX_COMMAND_GROWTH}")


def compare(options):
    print_headings(options.mib)
    measured = measure_program(options.program, options.mib, options)
    for step, figures in measured.items():
        print_row(step, figures)
    results = stored_rows(options.mib, "current", measured)
    # A failure of the baseline must not lose these results.
    store(results, options)
    if not options.baseline:
        return

    baseline = measure_program(options.baseline, options.mib, options, checks_rows=False)
    for step, figures in baseline.items():
        print_row(f"{step}, baseline", figures)
        print_row(f"{step}, ratio", {name: measured[step][name] / max(figures[name], 0.01) for name in COLUMNS})
    store(results + stored_rows(options.mib, "baseline", baseline), options)


def store(results, options):
    if options.out:
        options.out.mkdir(parents=True, exist_ok=True)
        (options.out / f"{options.mib}.json").write_text(json.dumps(results), encoding="utf-8")


def main():
    parser = argparse.ArgumentParser(prog="scripts/bench backup")
    parser.add_argument("program")
    parser.add_argument("--baseline")
    parser.add_argument("--mib", type=int, default=2048)
    parser.add_argument("--rounds", type=int, default=1)
    parser.add_argument("--encrypt", action="store_true")
    parser.add_argument("--out", type=Path)
    parser.add_argument("--check-memory", action="store_true")
    options = parser.parse_args()

    if options.check_memory:
        check_memory(options)
    else:
        compare(options)


if __name__ == "__main__":
    main()
