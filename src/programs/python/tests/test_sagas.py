"""Saga workers."""

import asyncio
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

import kvorum

ORDER = {
    "name": "order",
    "version": 1,
    "steps": [
        {"name": "reserve", "txn": "reserve", "compensation": {"txn": "release"}},
        {"name": "pay", "activity": "pay", "pivot": True},
    ],
}


def test_steps_are_retried_or_compensated(client):
    client.sagas.define(ORDER)
    worker = client.sagas.worker("order")
    worker.txn("release")(lambda task, txn: txn.add("reserved", -task.input_json()))

    @worker.txn("reserve")
    def reserve(task, txn):
        txn.add("reserved", task.input_json())
        if task.attempt == 1:
            raise OSError("a temporary failure")
        return {"pieces": task.input_json()}

    @worker.activity("pay")
    def pay(task):
        if task.outputs["reserve"] != b'{"pieces":2}':
            raise kvorum.StepFailure("too expensive", final=True, did_nothing=True)

    client.sagas.start("order", "small", 2)
    client.transact(lambda txn: txn.start_saga("order", "large", 100))
    with ThreadPoolExecutor() as pool:
        running = pool.submit(worker.run)
        try:
            small, large = client.sagas.wait("small"), client.sagas.wait("large")
        finally:
            worker.stop()
        running.result()
    assert (small.status, large.status, client.counter("reserved")) == ("completed", "compensated", 2)
    assert "too expensive" in large.reason


def test_a_cancelled_worker_finishes_its_tasks(client, aio_client):
    client.sagas.define(ORDER)
    client.sagas.start("order", "one")

    async def main():
        worker = aio_client.sagas.worker("order", grace_s=60)

        @worker.txn("reserve")
        async def reserve(task, txn):
            running.cancel()
            await asyncio.sleep(0.1)
            txn.put_json("cancelled", task.cancelled)

        running = asyncio.create_task(worker.run())
        with pytest.raises(asyncio.CancelledError):
            await running

    asyncio.run(main())
    assert client.get_json("cancelled") is False
    assert client.sagas.get("one").active_steps == ["pay"]
    assert client.sagas.cancel("one")


def test_a_saga_needs_no_input(client):
    client.sagas.define({"name": "ping", "version": 1, "steps": [{"name": "send", "activity": "send"}]})
    client.sagas.start("ping", "ping-1")
    worker, inputs = client.sagas.worker("ping"), []

    @worker.activity("send")
    def send(task):
        worker.stop()
        inputs.append(task.input_json())

    worker.run()
    assert inputs == [None]


def test_a_late_step_is_compensated_after_its_handler_has_returned(client):
    step = {"name": "hotel", "activity": "book", "compensation": {"activity": "cancel"}}
    limits = {"timeouts": {"start_to_close_ms": 3000}, "retry": {"max_attempts": 1}}
    client.sagas.define({"name": "trip", "version": 1, "steps": [step | limits]})
    client.sagas.start("trip", "1")
    worker = client.sagas.worker("trip", grace_s=60)
    calls = []
    compensated = threading.Event()

    @worker.activity("book")
    def book(task):
        while not task.cancelled:
            time.sleep(0.01)
        # Give the compensation a chance to overtake this handler.
        compensated.wait(0.5)
        calls.append("booked")

    @worker.activity("cancel")
    def cancel(task):
        calls.append("cancelled")
        compensated.set()
        worker.stop()

    worker.run()
    assert calls == ["booked", "cancelled"]
    assert client.sagas.wait("1").status == "compensated"


def test_a_task_without_heartbeats_learns_that_it_is_cancelled(client, aio_client):
    step = {"name": "wait", "activity": "wait", "timeouts": {"start_to_close_ms": 3_600_000}}
    client.sagas.define({"name": "trip", "version": 1, "steps": [step]})
    client.sagas.start("trip", "1")
    worker = aio_client.sagas.worker("trip")

    @worker.activity("wait")
    async def wait(task):
        await aio_client.sagas.cancel("1")
        while not task.cancelled:
            await asyncio.sleep(0.01)
        worker.stop()

    asyncio.run(asyncio.wait_for(worker.run(), 120))
    assert client.sagas.wait("1").status == "cancelled"
