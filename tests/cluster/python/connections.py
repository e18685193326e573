"""Tests of forks and credentials. They need a cluster with TLS, and a user `ada` who may only read keys."""

import asyncio
import logging
import multiprocessing
import os
import subprocess
import sys
import threading

import pytest

import kvorum

FORK = multiprocessing.get_context("fork")
PASSWORD = "correct horse"


def in_children(count, function):
    children = [FORK.Process(target=function) for _ in range(count)]
    for child in children:
        child.start()
    for child in children:
        child.join(120)
        child.kill()
    assert [child.exitcode for child in children] == [0] * count


def test_children_reconnect_while_the_parent_is_busy():
    client, aio_client = kvorum.connect(), asyncio.run(kvorum.aio.connect())
    client.indexes.ensure("rows", "value", prefix="row/", on="$.a")
    counters = client.with_deadline(60).table(kvorum.Table("counters", str, int))
    query, events, stop = client.query("rows"), client.subscribe("later"), threading.Event()

    def keep_busy():
        while not stop.is_set():
            client.get("busy")

    def child():
        assert len(query.all()) == 1
        counters.add("n", 1)
        asyncio.run(aio_client.add(("counters", "n"), 1))
        in_children(1, lambda: counters.update("n", lambda before: before + 1))
        with pytest.raises(RuntimeError, match="fork"):
            next(events)
        events.close()
        client.close()

    threading.Thread(target=keep_busy).start()
    try:
        client.put_json("row/1", {"a": 1})
        in_children(4, child)
    finally:
        stop.set()
    assert counters.get("n") == 12
    client.put("later", "")
    assert any(event.changes for event in events)


@pytest.mark.parametrize("reconnects", [False, True])
def test_children_of_a_parent_that_has_made_calls_draw_their_own_ids(reconnects):
    parent, ready, key = kvorum.connect(deadline_s=60), FORK.Barrier(6), f"forked/{reconnects}/"
    parent.get("any")

    def child():
        client = kvorum.connect(deadline_s=60) if reconnects else parent
        for step in range(10):
            ready.wait(60)
            client.add(key + "single", 1)
            client.transact(lambda txn: txn.add(key + "transaction", 1))
            if client.compare_and_swap(f"{key}lock/{step}", None, str(os.getpid())).value:
                client.put(f"{key}winner/{step}/{os.getpid()}", "")
        client.put(f"{key}lease/{client.leases.grant(60).id}", "")

    in_children(6, child)
    assert (parent.counter(key + "single"), parent.counter(key + "transaction")) == (60, 60)
    assert (parent.count(key + "winner/"), parent.count(key + "lease/")) == (10, 6)


def test_a_child_runs_a_worker_of_its_parent():
    sagas = kvorum.connect().sagas
    sagas.define({"name": "job", "version": 1, "steps": [{"name": "run", "activity": "run"}]})
    sagas.start("job", "job-1")
    worker = sagas.worker("job")
    worker.activity("run")(lambda _: worker.stop())
    in_children(1, worker.run)
    assert sagas.wait("job-1").status == "completed"


def test_greenlets_continue_after_a_fork():
    program = """
import gevent.monkey
gevent.monkey.patch_all()
import os, kvorum
client = kvorum.connect()
child = os.fork()
gevent.joinall([gevent.spawn(client.add, "greenlets", 1) for _ in range(10)], raise_error=True)
assert child == 0 or (os.waitpid(child, 0)[1], client.counter("greenlets")) == (0, 20)
"""
    subprocess.run([sys.executable, "-c", program], check=True, timeout=120)


@pytest.mark.parametrize("names", [["tls_ca"], ["tls_cert"], ["tls_key"], ["tls_cert", "tls_key"]])
def test_an_argument_replaces_only_its_own_variable(monkeypatch, names):
    arguments = {name: os.environ[f"KVORUM_{name.upper()}"] for name in names}
    for name in names:
        monkeypatch.delenv(f"KVORUM_{name.upper()}")
    kvorum.connect(**arguments).put("k", "v")


@pytest.mark.parametrize("is_blocking", [True, False])
def test_a_denied_worker_logs_a_warning(monkeypatch, is_blocking):
    monkeypatch.setenv("KVORUM_PASSWORD", PASSWORD)
    client = kvorum.connect(user="ada") if is_blocking else asyncio.run(kvorum.aio.connect(user="ada"))
    queue, warnings = f"forbidden-{is_blocking}", []
    worker = client.sagas.worker(queue)

    class StopAfterWarning(logging.Handler):
        def emit(self, record):
            # Any thread may log the warning, so it must be stored before `run` can return.
            if queue in record.getMessage():
                warnings.append(record.getMessage())
                worker.stop()

    monkeypatch.setattr(logging.getLogger("kvorum"), "handlers", [StopAfterWarning(logging.WARNING)])
    timeout = threading.Timer(60, worker.stop)
    timeout.start()
    worker.run() if is_blocking else asyncio.run(worker.run())
    timeout.cancel()
    assert warnings and "permission" in warnings[0]
