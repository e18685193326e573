"""A single node with its files in the current directory, and the commands that call it."""

import errno
import json
import random
import re
import shlex
import socket
import subprocess
import time
import urllib.request
from contextlib import ExitStack
from datetime import UTC, datetime
from pathlib import Path

TIMEOUT_S = 120
DAY_S = 24 * 60 * 60
# A restore refuses a backup from the distant future, so fixtures are written with a clock in the past.
WRITTEN_AT = datetime(2025, 2, 1, tzinfo=UTC)
# The lifetime of the data that must not expire.
FOREVER_S = 60 * 365 * DAY_S
# Linux assigns only higher ports to connections, and to servers that ask for any port.
PORTS = range(10_000, 30_000)


def expect(actual, expected):
    assert actual == expected, f"expected {expected!r}, but found {actual!r}"


def wait_until(what, check):
    give_up_at = time.monotonic() + TIMEOUT_S
    while not check():
        assert time.monotonic() < give_up_at, f"timed out while waiting until {what}"
        time.sleep(0.05)


def reserve_address(stack):
    """Returns a free address for a node. As in kvorum-launcher, its UDP port is a lock, held until the stack closes."""
    for port in random.sample(PORTS, 100):
        with ExitStack() as attempt:
            try:
                attempt.enter_context(socket.socket(type=socket.SOCK_DGRAM)).bind(("127.0.0.1", port))
                socket.create_server(("127.0.0.1", port)).close()
            except OSError as error:
                if error.errno != errno.EADDRINUSE:
                    raise
            else:
                stack.push(attempt.pop_all())
                return f"127.0.0.1:{port}"
    raise OSError("can't find a free port on 127.0.0.1")


class Node:
    """Listens on new ports after each start. The end of a `with` block kills it."""

    def __init__(self, program, data, environment):
        self.program, self.data, self.process = program, data, None
        self.environment = {name: value for name, value in environment.items() if not name.startswith("KVORUM_")}
        self.environment["KVORUM_DEADLINE"] = f"{TIMEOUT_S}s"

    def __enter__(self):
        return self

    def __exit__(self, error_type, *_):
        self.kill()
        if error_type:
            print(f"the end of {self.data}.log:\n{self.log()[-4000:]}")

    def start(self, options="", listen="127.0.0.1:0"):
        ports = f"--listen {listen} --etcd 127.0.0.1:0 --temporal 127.0.0.1:0 --http none"
        line = f"serve --data {self.data} {ports} --changelog-retention {FOREVER_S}s {options}"
        position = len(self.log())
        with open(f"{self.data}.log", "a") as log:
            self.process = subprocess.Popen([self.program, *line.split()], env=self.environment, stdout=log, stderr=log)

        def addresses():
            expect(self.process.poll(), None)
            return re.search(r"has started grpc=(\S+) .*etcd=(\S+) temporal=(\S+) ", self.log()[position:])

        wait_until("the node has started", addresses)
        self.grpc, self.etcd, self.temporal = addresses().groups()
        self.environment["KVORUM_ENDPOINTS"] = self.grpc

    def stop(self):
        self.process.terminate()
        expect(self.process.wait(TIMEOUT_S), 0)

    def kill(self):
        if self.process:
            self.process.kill()
            self.process.wait()

    def log(self):
        return Path(f"{self.data}.log").read_text() if self.process else ""

    def run(self, line, stdin="", exit_code=0):
        """Runs a kvorum command, and returns its output."""
        words = [self.program, *shlex.split(line)]
        done = subprocess.run(
            words, env=self.environment, input=stdin, capture_output=True, text=True, check=False, timeout=2 * TIMEOUT_S
        )
        assert done.returncode == exit_code, f"kvorum {line}: exit code {done.returncode}\n{done.stdout}{done.stderr}"
        return done.stdout.strip()

    def objects(self, line):
        return [json.loads(text) for text in self.run(f"--output json {line}").splitlines()]

    def expect_text(self, line, *parts):
        output = self.run(line)
        assert all(part in output for part in parts), f"kvorum {line}: expected {parts}, but found:\n{output}"

    def call_etcd(self, path, **request):
        """Calls the JSON gateway of etcd's API, and returns its replies."""
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        with opener.open(f"http://{self.etcd}/v3/{path}", json.dumps(request).encode(), TIMEOUT_S) as reply:
            return [json.loads(line) for line in reply]
