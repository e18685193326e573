"""Ctrl-C, cancellation, closing, gevent, forks and the end of the interpreter."""

import asyncio
import os
import signal
import socket
import subprocess
import sys
import textwrap
import threading

import pytest

import kvorum


@pytest.fixture
def silent_address():
    with socket.create_server(("127.0.0.1", 0)) as server:
        yield f"127.0.0.1:{server.getsockname()[1]}"


def test_a_silent_cluster_is_unavailable(silent_address):
    with pytest.raises(kvorum.UnavailableError):
        kvorum.connect(silent_address, deadline_s=0.05)


def test_ctrl_c_interrupts_waiting_calls(client, aio_client, silent_address):
    # A shell starts background jobs with SIGINT ignored.
    signal.signal(signal.SIGINT, signal.default_int_handler)
    lease = client.leases.grant(3600).id
    for call in [
        lambda: kvorum.connect(silent_address, deadline_s=3600),
        lambda: client.leases.hold(lease),
        lambda: client.subscribe().all(),
        lambda: client.sagas.worker("idle").run(),
        lambda: asyncio.run(aio_client.sagas.worker("idle").run()),
    ]:
        with pytest.raises(KeyboardInterrupt):
            threading.Timer(0.1, os.kill, [os.getpid(), signal.SIGINT]).start()
            call()
        client.put("still", "works")


def test_cancelled_waits_lose_no_changes(aio_client):
    async def main():
        events, seen = await aio_client.subscribe(), []
        writes = asyncio.gather(*(aio_client.add("n", 1) for _ in range(50)))
        while 50 not in seen:
            waiting = asyncio.ensure_future(anext(events))
            await asyncio.sleep(0.001)
            waiting.cancel()
            await asyncio.wait([waiting])
            if not waiting.cancelled():
                seen += [int(change.value) for change in waiting.result().changes]
        await writes
        return seen

    assert asyncio.run(asyncio.wait_for(main(), 120)) == list(range(1, 51))


def run(program, directory, prelude=""):
    prelude += "import os, sys, time, threading, kvorum.testing\nstore = kvorum.testing.TestStore()\n"
    prelude += "client = store.client().with_deadline(60)\n"
    command = [sys.executable, "-W", "ignore::DeprecationWarning", "-c", prelude + textwrap.dedent(program)]
    ended = subprocess.run(
        command, capture_output=True, text=True, timeout=120, env=os.environ | {"TMPDIR": str(directory)}
    )
    assert (ended.returncode, ended.stderr) == (0, "")
    return ended.stdout


def test_the_interpreter_exits_while_threads_are_in_the_native_module(tmp_path):
    # This function is registered before kvorum is imported, so it runs last. It still needs the daemon threads.
    prelude = "import atexit\natexit.register(lambda: wait_for_all_threads())\n"
    program = """
        import dataclasses, uuid

        @dataclasses.dataclass
        class SlowRow:
            def __post_init__(self):
                time.sleep(0.01)

        table = kvorum.Table("rows", int, SlowRow)
        table.decode_value(b"", b"{}")

        class SlowNumber:
            def __index__(self):
                time.sleep(0.01)
                return len(kvorum.tuples.pack((1,)))

        class Garbage:
            def __init__(self):
                self.cycle = self
            def __del__(self, sleep=time.sleep):
                sleep(0.01)

        class SlowExit:
            def __del__(self, sleep=time.sleep):
                sleep(0.1)

        def collect_garbage(key=kvorum.tuples.pack(((1,),) * 5000)):
            Garbage()
            kvorum.tuples.unpack(key)

        calls = [
            lambda: client.transact(lambda txn: txn.add("n", 1)),
            lambda: client.add("m", SlowNumber()),
            lambda: client.get(""),
            lambda: kvorum.tuples.unpack(kvorum.tuples.pack((uuid.uuid4(),) * 100)),
            collect_garbage,
            lambda: table.decode_value(b"", b"{}"),
        ]
        finished = set()

        def repeat(call):
            while True:
                try:
                    call()
                except kvorum.InvalidError:
                    pass
                finished.add(call)

        def wait_for_all_threads():
            finished.clear()
            while len(finished) < len(calls):
                time.sleep(0.01)

        # While the interpreter is finalized, this gives all threads time to ask for the GIL.
        sys.modules["slow_exit"] = SlowExit()
        threading.Thread(target=client.subscribe().all, daemon=True).start()
        for call in calls:
            threading.Thread(target=repeat, args=[call], daemon=True).start()
    """
    run(program, tmp_path, prelude)


@pytest.mark.parametrize("prelude", ["", "import gevent.monkey\ngevent.monkey.patch_all()\n"], ids=["plain", "patched"])
def test_waiting_greenlets_yield(tmp_path, prelude):
    program = """
        import gevent

        def increment(txn):
            before = txn.get_for_update("n").json()
            gevent.sleep(0.01)
            txn.put_json("n", before + 1)

        client.put_json("n", 0)
        endless = [client.subscribe().all, client.sagas.worker("idle").run]
        waiting = [gevent.spawn(call) for call in endless]
        gevent.joinall([gevent.spawn(client.transact, increment) for _ in range(4)], raise_error=True)
        gevent.killall(waiting)
        print(client.counter("n"))
    """
    assert run(program, tmp_path, prelude) == "4\n"


def test_an_in_memory_store_stays_with_the_parent(tmp_path):
    program = """
        with store:
            if os.fork() == 0:
                try:
                    client.get("k")
                except RuntimeError as error:
                    print(error)
            else:
                assert os.wait()[1] == 0
                client.put("k", "v")
    """
    assert "can't be used after a fork" in run(program, tmp_path)


def test_closing_ends_everything_that_waits(aio_client, client):
    async def main():
        async with aio_client.with_deadline(60):
            query, lease = aio_client.query("any"), await aio_client.leases.grant(3600)
            streams = [await aio_client.subscribe(), aiter(await aio_client.consumer("reader"))]
            ending = asyncio.gather(aio_client.sagas.worker("idle").run(), *(stream.all() for stream in streams))
            holding = asyncio.create_task(aio_client.leases.hold(lease.id))
            await aio_client.put("k", "v")
        await ending
        for call in [holding, aio_client.get("k"), query.page(), aio_client.transact(print)]:
            with pytest.raises(kvorum.InvalidError, match="closed"):
                await call
        await aio_client.close()

    asyncio.run(asyncio.wait_for(main(), 120))
    assert client.get("k").text() == "v"
