"""A temporary directory, loopback addresses, and the processes of one test."""

import http.client
import json
import os
import random
import shutil
import signal
import subprocess
import tempfile
import time
from contextlib import closing, suppress
from pathlib import Path

TIMEOUT_S = 180


class HttpError(Exception):
    def __init__(self, status, body):
        super().__init__(f"HTTP status {status}: {body[:1000]}")
        self.status = status


# The errors of a server that is starting, or has lost its store.
UNAVAILABLE = (OSError, http.client.HTTPException, HttpError)


def eventually(what, probe, errors=UNAVAILABLE):
    """Calls `probe` until it returns a true value, and returns this value."""
    deadline = time.monotonic() + TIMEOUT_S
    while True:
        try:
            if last := probe():
                return last
        except errors as error:
            last = error
        assert time.monotonic() < deadline, f"waited {TIMEOUT_S} s until {what}; the last result was {last!r}"
        time.sleep(0.2)


def connect(address, tls=None):
    if tls:
        return http.client.HTTPSConnection(address, timeout=TIMEOUT_S, context=tls)
    return http.client.HTTPConnection(address, timeout=TIMEOUT_S)


def send(connection, method, path, body=None, headers=None):
    """Returns the unread response. Raises `HttpError` unless it reports success."""
    body = json.dumps(body).encode() if isinstance(body, dict) else body
    connection.request(method, path, body, {"Content-Type": "application/json", **(headers or {})})
    response = connection.getresponse()
    if response.status >= 300:
        raise HttpError(response.status, response.read())
    return response


def parse(response):
    body = response.read()
    return json.loads(body) if body and "json" in response.getheader("Content-Type", "") else body


def request(address, method, path, body=None, headers=None):
    with closing(connect(address)) as connection:
        return parse(send(connection, method, path, body, headers))


class Process:
    def __init__(self, command, log, options):
        self.command, self.log, self.options = command, log, options
        self.start()

    def start(self):
        with self.log.open("ab") as log:
            self.child = subprocess.Popen(
                self.command, stdin=subprocess.DEVNULL, stdout=log, stderr=log, start_new_session=True, **self.options
            )

    def kill(self, number=signal.SIGKILL):
        if self.child.poll() is None:
            with suppress(ProcessLookupError):
                os.killpg(self.child.pid, number)
        return self.child.wait(TIMEOUT_S)

    def until(self, what, probe, errors=UNAVAILABLE):
        """Like `eventually`, but fails as soon as the process has exited."""

        def while_running():
            assert self.child.poll() is None, f"{self.log.stem} has exited:\n{self.log.read_text()[-2000:]}"
            return probe()

        return eventually(what, while_running, errors)

    def cpu_s(self):
        fields = Path(f"/proc/{self.child.pid}/stat").read_text().rpartition(")")[2].split()
        return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")

    def peak_memory_mib(self):
        return int(Path(f"/proc/{self.child.pid}/status").read_text().split("VmHWM:")[1].split()[0]) // 1024


class Sandbox:
    """Each sandbox has its own loopback network, so its programs can use fixed ports.

    At the end, all processes are killed, and all files are removed. If `COMPAT_LOGS` is set, the logs are moved there.
    """

    def __init__(self, name):
        self.name, self.processes = name, []
        self.directory = Path(tempfile.mkdtemp(prefix="kvorum-compat-"))
        self.network = f"127.{random.randint(1, 254)}.{random.randint(0, 255)}."
        self.hosts = [f"{self.network}{number}" for number in (1, 2, 3)]
        (self.directory / "kvorum").symlink_to(Path(os.environ["KVORUM_BIN"]).resolve(strict=True))
        # Other variables could direct the programs to a proxy, or to the user's real clusters.
        self.environment = {
            "PATH": f"{self.directory}:{os.environ['PATH']}",
            "HOME": str(self.directory),
            "LD_LIBRARY_PATH": os.environ.get("LD_LIBRARY_PATH", ""),
        }

    def __enter__(self):
        return self

    def __exit__(self, *_):
        for process in reversed(self.processes):
            process.kill()
        if logs := os.environ.get("COMPAT_LOGS"):
            Path(logs, self.name).mkdir(parents=True, exist_ok=True)
            for log in self.directory.glob("*.log"):
                shutil.move(log, Path(logs, self.name, log.name))
        shutil.rmtree(self.directory)

    def write(self, name, content):
        path = self.directory / name
        path.write_text(content if isinstance(content, str) else json.dumps(content))
        return path

    def spawn(self, name, *command, **options):
        options = {"cwd": self.directory, "env": self.environment, **options}
        self.processes.append(Process(command, self.directory / f"{name}.log", options))
        return self.processes[-1]

    def run(self, *command, stdin=""):
        options = {"cwd": self.directory, "env": self.environment, "timeout": TIMEOUT_S}
        done = subprocess.run(command, input=stdin, capture_output=True, text=True, **options)
        if done.returncode != 0:
            raise ChildProcessError(f"{command} exited with {done.returncode}:\n{done.stdout}{done.stderr}")
        return done.stdout
