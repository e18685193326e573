"""Waiting for a key or a stream, with a timeout. tests/cluster/python/outage.py does this during an outage."""

import asyncio
import subprocess
import sys
import time

import kvorum
import pytest

GEVENT_PROGRAM = """
import gevent, kvorum

def read(events):
    try:
        while True:
            events.next(timeout_s=0.01)
    except TimeoutError:
        print("timed out")

with kvorum.testing.TestStore() as store:
    gevent.spawn(read, store.client().with_deadline(60).subscribe("k")).get()
"""


def test_a_wait_ends_with_a_change_or_its_timeout(client: kvorum.Client) -> None:
    seen = client.put("k", "1")
    assert client.wait_for_change("k", None, timeout_s=60) == client.get("k")
    began = time.monotonic()
    with pytest.raises(TimeoutError, match="within 0.2 s"):
        client.wait_for_change("k", seen, timeout_s=0.2)
    assert time.monotonic() - began >= 0.2
    client.delete("k")
    assert client.wait_for_change("k", seen, timeout_s=60) is None
    with pytest.raises(ValueError, match="timeout_s"):
        client.wait_for_change("k", None, timeout_s=-1)


def test_a_write_or_closing_the_client_ends_a_wait(aio_client: kvorum.aio.Client) -> None:
    async def main() -> None:
        written = asyncio.create_task(aio_client.wait_for_change("k", None, timeout_s=60))
        unwritten = asyncio.create_task(aio_client.wait_for_change("other", None, timeout_s=60))
        done, _ = await asyncio.wait([written, unwritten], timeout=0.2)
        assert not done
        await aio_client.put("k", "1")
        assert await written == await aio_client.get("k")
        await aio_client.close()
        with pytest.raises(kvorum.InvalidError, match="closed"):
            await unwritten

    asyncio.run(main())


def test_a_stream_loses_nothing_after_a_timeout(client: kvorum.Client) -> None:
    events = client.subscribe("k")
    with pytest.raises(TimeoutError, match="within 0.01 s"):
        while True:
            assert events.next(timeout_s=0.01).kind == "progress"
    client.put("k", "1")
    while not (changes := events.next(timeout_s=60).changes):
        pass
    assert [change.value for change in changes] == [b"1"]

    rows = client.scan()
    assert [rows.next(timeout_s=60), rows.next(timeout_s=60)] == [client.get("k"), None]
    invalid = client.scan(limit=0)
    for _ in range(2):
        with pytest.raises(kvorum.InvalidError):
            invalid.next(timeout_s=60)


def test_an_asyncio_stream_loses_nothing_after_a_timeout(aio_client: kvorum.aio.Client) -> None:
    async def main() -> None:
        events = await aio_client.subscribe("k")
        with pytest.raises(TimeoutError):
            while True:
                assert (await events.next(timeout_s=0.01)).kind == "progress"
        await aio_client.put("k", "1")
        while not (changes := (await events.next(timeout_s=60)).changes):
            pass
        assert [change.value for change in changes] == [b"1"]

    asyncio.run(main())


def test_a_stream_times_out_in_a_greenlet() -> None:
    printed = subprocess.check_output([sys.executable, "-c", GEVENT_PROGRAM], text=True, timeout=120)
    assert printed == "timed out\n"
