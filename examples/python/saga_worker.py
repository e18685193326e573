"""A saga worker in Python, which uses only the proto files. It polls a queue for tasks and executes them.

Usage: saga_worker.py --queue QUEUE --file FILE [--handler NAME] [--concurrency N] HOST:PORT...

The tasks are confirmations to customers. The worker "sends" each by appending a line to FILE. After SIGTERM or Ctrl-C, it
finishes its tasks and exits.
"""
import argparse
import json
import logging
import os
import signal
import sys
import tempfile
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import grpc
from grpc_tools import protoc

# Generate the stubs into a temporary directory. Your own program should generate them once, when it is built.
PROTO = os.path.join(os.path.dirname(os.path.abspath(__file__)), "..", "..", "proto")
stubs = tempfile.TemporaryDirectory()
FILES = [f"kvorum/v1/{name}.proto" for name in ("kv", "index_types", "saga_types", "workflow_types", "saga")]
if protoc.main(["", f"-I{PROTO}", f"--python_out={stubs.name}", f"--grpc_python_out={stubs.name}", *FILES]):
    sys.exit("can't generate the gRPC stubs")
sys.path.insert(0, stubs.name)
from kvorum.v1 import kv_pb2, saga_pb2, saga_pb2_grpc, saga_types_pb2  # noqa: E402

# The duration of a poll, and how long the worker tries to report the result of a task, in seconds.
POLL_TIMEOUT, REPORT_TIMEOUT = 2, 30
log = logging.getLogger("saga_worker")


def error_kind(error):
    """Returns the kind of a kvorum error, which tells a program what to do next."""
    return dict(error.trailing_metadata() or ()).get("kvorum-error", "no kvorum error")


class Rejected(Exception):
    """A permanent failure without any effect. The task is not retried."""


class Cluster:
    """The nodes of a cluster. Any node can serve any call. After a failed call, the next node is used."""

    def __init__(self, addresses):
        self.channels = [grpc.insecure_channel(address) for address in addresses]
        self.stubs = [saga_pb2_grpc.SagaStub(channel) for channel in self.channels]
        self.current = 0

    def call(self, name, request, timeout):
        """Makes one call to one node."""
        current = self.current
        request.header.deadline_ms = int(timeout * 1000)
        try:
            # A healthy node replies within `timeout`. If there is still no reply three seconds later, the
            # node is probably down.
            return getattr(self.stubs[current], name)(request, timeout=timeout + 3)
        except grpc.RpcError:
            self.current = (current + 1) % len(self.stubs)
            raise


class Worker:
    """Polls a queue for tasks, and passes them to handlers."""

    def __init__(self, cluster, queue, handlers, concurrency):
        self.cluster, self.queue, self.handlers, self.concurrency = cluster, queue, handlers, concurrency
        self.name = f"python-{os.getpid()}"
        self.stopping = threading.Event()
        # Poll only for as many tasks as there are free threads. Otherwise, the lease of a task could expire
        # while the task waits for a thread.
        self.free = threading.Semaphore(concurrency)

    def run(self):
        with ThreadPoolExecutor(self.concurrency) as threads:
            while not self.stopping.is_set():
                if not self.free.acquire(timeout=1):
                    continue
                slots = 1
                while slots < self.concurrency and self.free.acquire(blocking=False):
                    slots += 1
                for task in self.poll(slots):
                    slots -= 1
                    threads.submit(self.execute, task)
                for _ in range(slots):
                    self.free.release()
            # At the end of this `with` block, the thread pool waits for the running tasks.

    def poll(self, max_tasks):
        """Waits for tasks. Returns an empty list if there are none in time."""
        request = saga_pb2.PollSagaTasksRequest(queue=self.queue, worker=self.name, max=max_tasks)
        try:
            return self.cluster.call("PollTasks", request, POLL_TIMEOUT).tasks
        except grpc.RpcError as error:
            # If a reply with tasks was lost, the tasks are handed out again when their leases expire.
            log.info("can't poll for tasks (%s): %s", error_kind(error), error.details())
            self.stopping.wait(0.2)
            return []

    def execute(self, task):
        """Executes a task and reports its result."""
        reported = threading.Event()
        try:
            if task.heartbeat_ms:
                threading.Thread(target=self.send_heartbeats, args=(task, reported), daemon=True).start()
            self.report(task, self.attempt(task))
        finally:
            reported.set()
            self.free.release()

    def attempt(self, task):
        """Executes a task. Returns the request that reports its result."""
        handler = self.handlers.get(task.handler)
        # This worker doesn't support transaction steps; see `saga_step` in kv.proto.
        if handler is None or task.is_txn:
            return self.failure(task, f"{self.name} has no handler {task.handler!r}", kind="no_handler", did_nothing=True)
        try:
            return saga_pb2.CompleteSagaTaskRequest(token=task.token, output=handler(task))
        except Rejected as error:
            return self.failure(task, error, kind="rejected", is_final=True, did_nothing=True)
        except Exception as error:  # Report every failure, so that the step is retried without waiting for its lease.
            log.exception("task %s failed", task.idempotency_key)
            return self.failure(task, error, kind=type(error).__name__)

    @staticmethod
    def failure(task, error, **details):
        failure = saga_types_pb2.SagaFailure(message=str(error), **details)
        return saga_pb2.FailSagaTaskRequest(token=task.token, failure=failure)

    def report(self, task, request):
        """Reports the result of a task, and retries until it is recorded. The task's token makes this safe."""
        name = "CompleteTask" if isinstance(request, saga_pb2.CompleteSagaTaskRequest) else "FailTask"
        deadline = time.monotonic() + REPORT_TIMEOUT
        while True:
            try:
                return self.cluster.call(name, request, 5)
            except grpc.RpcError as error:
                if error_kind(error) == "invalid" and name == "CompleteTask":
                    # The output is too large or invalid. Another attempt would fail in the same way.
                    request = self.failure(task, error.details(), kind="output", is_final=True)
                    name = "FailTask"
                    continue
                if error_kind(error) in ("denied", "invalid") or time.monotonic() > deadline:
                    # Denied: the lease expired, and the task has been or will be handed out again.
                    log.info(
                        "the result of %s was rejected (%s): %s",
                        task.idempotency_key, error_kind(error), error.details(),
                    )
                    return None
                time.sleep(0.1)

    def send_heartbeats(self, task, reported):
        """Sends heartbeats until the result of the task has been reported."""
        interval = task.heartbeat_ms / 1000 / 3
        while not reported.wait(interval):
            try:
                request = saga_pb2.HeartbeatSagaTaskRequest(token=task.token)
                # The reply's `cancel_requested` means that the saga is being undone. A slow handler should check it and stop.
                self.cluster.call("HeartbeatTask", request, task.heartbeat_ms / 1000)
            except grpc.RpcError as error:
                if error_kind(error) == "denied":
                    return
                log.info("can't send a heartbeat for %s (%s)", task.idempotency_key, error_kind(error))


def confirm(path, task):
    """Sends a confirmation by appending a line to a file.

    As with real mail, this may happen more than once. Lines with the same key are repetitions.
    """
    try:
        customer = json.loads(task.input)["customer"]
    except (ValueError, KeyError) as error:
        raise Rejected(f"the saga's input has no customer: {error}") from error
    line = json.dumps({"trip": task.saga_id, "key": task.idempotency_key, "to": customer, "by": "python"}) + "\n"
    # A single write, so that lines of several workers don't mix.
    file = os.open(path, os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o644)
    try:
        os.write(file, line.encode())
        os.fsync(file)
    finally:
        os.close(file)
    return b""


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--queue", required=True)
    parser.add_argument("--file", required=True)
    parser.add_argument("--handler", default="confirmation", help="the handler's name in the saga's definition")
    parser.add_argument("--concurrency", type=int, default=16)
    parser.add_argument("--stop-on-stdin-eof", action="store_true", help="stop when the parent process ends")
    parser.add_argument("endpoints", nargs="+", metavar="HOST:PORT")
    args = parser.parse_args()
    logging.basicConfig(level=logging.INFO, format="%(asctime)s %(message)s")

    handlers = {args.handler: lambda task: confirm(args.file, task)}
    worker = Worker(Cluster(args.endpoints), args.queue, handlers, args.concurrency)
    for name in (signal.SIGTERM, signal.SIGINT):
        signal.signal(name, lambda *_: worker.stopping.set())
    if args.stop_on_stdin_eof:
        threading.Thread(target=lambda: (sys.stdin.buffer.read(), worker.stopping.set()), daemon=True).start()
    log.info("%s polls the queue %s", worker.name, args.queue)
    worker.run()
    log.info("stopped")


if __name__ == "__main__":
    main()
