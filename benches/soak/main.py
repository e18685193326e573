"""The soak test. Use `scripts/bench soak` to start it."""

import argparse
import asyncio
import base64
import itertools
import os
import random
import signal
import sys
import time
import traceback
from collections import Counter, defaultdict
from contextlib import closing, suppress
from http.client import parse_headers
from io import BytesIO
from pathlib import Path

import kvorum
import report
from cluster import Cluster
from load import SINK_PREFIX, SPLIT_KEYS, Load
from sandbox import Sandbox
from temporalio.service import RPCError, RPCStatusCode

SAMPLES = 180
MIN_SAMPLE_S = 5
# Each third of the run has one kill of each victim, at the same offsets, so that the thirds can be compared.
KILLS = 6
DOWN_S = 5
TIMEOUT_S = 60
# For each kind. Further operations count as failed.
MAX_RUNNING = 1_000


class Soak:
    def __init__(self, options, cluster, load):
        self.options, self.cluster, self.load = options, cluster, load
        self.began, self.duration_s = time.monotonic(), options.minutes * 60
        self.samples, self.kills, self.errors = [], [], Counter()
        self.done, self.failed, self.latencies_s = Counter(), Counter(), defaultdict(list)
        self.tasks, self.running = set(), Counter()
        self.ended = asyncio.get_running_loop().create_future()

    def elapsed_s(self):
        return time.monotonic() - self.began

    def end(self, failure):
        if not self.ended.done():
            self.ended.set_result(failure)

    def spawn(self, work):
        """Runs a task whose failure ends the test."""

        def finish(task):
            self.tasks.remove(task)
            if not task.cancelled() and (error := task.exception()):
                traceback.print_exception(error)
                self.end(f"the run was aborted: {error!r}")

        task = asyncio.create_task(work)
        self.tasks.add(task)
        task.add_done_callback(finish)

    async def generate(self, kind, share, operations):
        """Starts operations at a fixed rate. A latency begins when its operation is due."""
        for due_s in itertools.count(random.random(), 1 / (share * self.options.rate)):
            await asyncio.sleep(due_s - self.elapsed_s())
            if self.running[kind] >= MAX_RUNNING:
                self.fail(kind, "too many operations in progress")
            else:
                self.running[kind] += 1
                self.spawn(self.execute(kind, random.choice(operations), due_s))

    def fail(self, kind, reason):
        self.failed[kind] += 1
        self.errors[f"{kind}: {reason}"] += 1

    async def execute(self, kind, operation, due_s):
        try:
            await asyncio.wait_for(operation(), TIMEOUT_S)
            self.done[kind] += 1
        except (kvorum.UnavailableError, kvorum.UndeterminedError, kvorum.ConflictError, asyncio.TimeoutError) as error:
            self.fail(kind, type(error).__name__)
        except RPCError as error:
            if error.status not in (RPCStatusCode.UNAVAILABLE, RPCStatusCode.DEADLINE_EXCEEDED):
                raise
            self.fail(kind, error.status.name)
        self.running[kind] -= 1
        self.latencies_s[kind].append(self.elapsed_s() - due_s)

    async def receive_webhooks(self, reader, writer):
        with closing(writer), suppress(asyncio.IncompleteReadError, ConnectionError):
            while await reader.readline():
                headers = parse_headers(BytesIO(await reader.readuntil(b"\r\n\r\n")))
                await reader.readexactly(int(headers["Content-Length"]))
                self.done["sink"] += 1
                writer.write(b"HTTP/1.1 204 No Content\r\n\r\n")

    async def start_sink(self):
        self.webhook = await asyncio.start_server(self.receive_webhooks, "127.0.0.1", 0)
        secret = self.cluster.sandbox.write("secret", "whsec_" + base64.b64encode(os.urandom(32)).decode())
        secret.chmod(0o600)
        target = [f"--to=http://127.0.0.1:{self.webhook.sockets[0].getsockname()[1]}/", f"--to-secret-file={secret}"]
        command = ["kvorum", "sink", "run", "soak", f"--prefix={SINK_PREFIX}", *target]
        # The webhook must be able to answer while this command runs.
        await asyncio.to_thread(self.cluster.sandbox.run, *command, "--first-run", "--once")
        self.sink = self.cluster.sandbox.spawn("sink", *command)

    async def kill(self):
        index = report.VICTIMS[len(self.kills) % len(report.VICTIMS)]
        self.kills.append({"at_s": round(self.elapsed_s()), "node": index + 1})
        self.cluster.nodes[index].kill()
        await asyncio.sleep(DOWN_S)
        self.cluster.nodes[index].start()
        await asyncio.to_thread(self.cluster.wait_until_ready)

    async def sample(self):
        assert self.sink.child.poll() is None, "the sink has exited"
        nodes = [await asyncio.to_thread(self.cluster.usage, index) for index in range(len(self.cluster.nodes))]
        objects = {**await self.load.temporary_objects(), "sagas": await asyncio.to_thread(self.cluster.count_sagas)}
        p99_ms = {
            kind: round(1000 * sorted(all_s)[len(all_s) * 99 // 100], 1) for kind, all_s in self.latencies_s.items()
        }
        work = {"done": self.done, "failed": self.failed, "p99_ms": p99_ms}
        self.samples.append({"at_s": round(self.elapsed_s()), "nodes": nodes, "objects": objects, **work})
        self.done, self.failed, self.latencies_s = Counter(), Counter(), defaultdict(list)
        print(report.progress_line(self.samples[-1]), flush=True)

    async def sample_and_kill(self):
        """Kills nodes between two samples, so that each sample has all nodes."""
        interval_s = max(MIN_SAMPLE_S, self.duration_s / SAMPLES)
        while self.elapsed_s() < self.duration_s:
            if self.elapsed_s() >= (len(self.kills) + 0.5) * self.duration_s / KILLS:
                await self.kill()
            await asyncio.sleep(interval_s - self.elapsed_s() % interval_s)
            await self.sample()
        self.end(None)

    async def run(self):
        for number in (signal.SIGINT, signal.SIGTERM):
            asyncio.get_running_loop().add_signal_handler(number, self.end, "the run was stopped by a signal")
        await self.start_sink()
        self.spawn(self.load.run_workers())
        for kind, (share, operations) in self.load.kinds.items():
            self.spawn(self.generate(kind, share, operations))
        self.spawn(self.sample_and_kill())
        rates = {kind: share * self.options.rate for kind, (share, _) in self.load.kinds.items()}
        return {
            "program": self.cluster.sandbox.run("kvorum", "--version").splitlines()[0],
            "duration_s": self.duration_s,
            "failovers": self.options.failovers,
            "ops_per_s": {**rates, "sink": rates["indexes"]},
            "aborted": await self.ended,
            "kills": self.kills,
            "errors": self.errors,
            "samples": self.samples,
        }


async def main():
    parser = argparse.ArgumentParser(prog="scripts/bench soak")
    parser.add_argument("--minutes", type=int, default=60)
    parser.add_argument("--rate", type=int, default=100)
    parser.add_argument("--failovers", action="store_true")
    parser.add_argument("--out", type=Path, required=True)
    options = parser.parse_args()
    if options.minutes < 1 or options.rate < 10:
        parser.error("--minutes must be at least 1, and --rate at least 10")
    options.out.mkdir(parents=True, exist_ok=True)
    os.environ["COMPAT_LOGS"] = str(options.out)
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    with Sandbox("logs") as sandbox:
        cluster = Cluster(sandbox, SPLIT_KEYS)
        if not options.failovers:
            cluster.gather_leaders()
        run = await Soak(options, cluster, await Load.prepare(cluster)).run()
        has_passed = report.write(run, options.out)
    sys.stdout.flush()
    # The SDK's native threads can abort the process while the interpreter shuts down.
    os._exit(0 if has_passed else 1)


asyncio.run(main())
