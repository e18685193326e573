"""Executes one action of the section `wide` with kvorum's package.

benches/src/sections/wide/interfaces describes the actions, the arguments and the output.
"""

import asyncio
import json
import random
import sys
from collections.abc import Awaitable, Callable
from typing import Literal, TypedDict

import kvorum
from kvorum.aio import Client, Query, Txn

PREFIX = "bench/"
SAGA = "bench"
IN_FLIGHT = 32
SMALL_BYTES = 128
DEADLINE_S = 120
LEASE_TTL_S = 600
PADDING = random.randbytes(1 << 20)


class Index(TypedDict):
    name: str
    kind: Literal["value", "text"]


def key(number: int) -> str:
    return f"{PREFIX}{number:012}"


def value(length: int) -> bytes:
    start = random.randrange(len(PADDING) - length)
    return PADDING[start : start + length]


async def total(count: int, operation: Callable[[int], Awaitable[int]], in_flight: int = IN_FLIGHT) -> int:
    """Calls `operation` for each number below `count`, and returns the sum of the results."""
    numbers = iter(range(count))

    async def caller() -> int:
        return sum([await operation(number) for number in numbers])

    return sum(await asyncio.gather(*(caller() for _ in range(in_flight))))


class Actions:
    def __init__(self, client: Client) -> None:
        self.client = client

    async def put(self, count: int, value_bytes: int, in_flight: int) -> int:
        async def one(number: int) -> int:
            await self.client.put(key(number), value(value_bytes))
            return 1

        return await total(count, one, in_flight)

    async def get(self, count: int, keys: int, at: int | None) -> int:
        async def one(number: int) -> int:
            return await self.client.get(key(number % keys), at=at) is not None

        return await total(count, one)

    async def scan(self, passes: int, keys: int, at: int | None) -> int:
        return sum([1 for _ in range(passes) async for _row in self.client.scan(PREFIX, end=key(keys), at=at)])

    async def transact(self, count: int, keys: int) -> int:
        async def one(nth: int) -> int:
            names = [key(number) for number in range(nth * keys, (nth + 1) * keys)]

            async def rewrite(txn: Txn) -> int:
                records = await txn.get_many(names)
                for name in names:
                    txn.put(name, value(SMALL_BYTES))
                return len(records) - records.count(None)

            return (await self.client.transact(rewrite)).value

        return await total(count, one)

    async def increment(self, count: int) -> int:
        async def body(txn: Txn) -> int:
            old = await txn.get_for_update(key(0))
            txn.put(key(0), str(int(old.value) + 1 if old else 1))
            return 1

        async def one(_: int) -> int:
            return (await self.client.transact(body)).value

        return await total(count, one)

    async def changes(self, since: int, count: int) -> int:
        received = 0
        async for event in await self.client.subscribe(PREFIX, since=since):
            received += len(event.changes)
            if received >= count:
                break
        return received

    async def build(self, index: Index) -> int:
        await self.client.indexes.ensure(index["name"], index["kind"], prefix=PREFIX, on=f"$.{index['name']}")
        return 0

    def _query(self, index: Index, condition: str, search: str) -> Query:
        if index["kind"] == "text":
            return self.client.query(index["name"], search=search)
        return self.client.query(index["name"], condition)

    async def query(self, index: Index, count: int) -> int:
        async def one(number: int) -> int:
            return len((await self._query(index, f"number = {number}", f"common word{number}").page()).items)

        return await total(count, one)

    async def pages(self, index: Index) -> int:
        return sum([1 async for _ in self._query(index, "number >= 0", "common")])

    async def delete_range(self) -> int:
        await self.client.delete_prefix(PREFIX)
        return 0

    async def lease(self, count: int) -> int:
        async def one(number: int) -> int:
            await self.client.put(key(number), "leased", lease=(await self.client.leases.grant(LEASE_TTL_S)).id)
            return 1

        return await total(count, one)

    async def revoke(self, lease: int) -> int:
        await self.client.leases.revoke(lease)
        return 0

    async def take(self, workers: int, job_ms: int) -> int:
        started = 0

        async def take_one(txn: Txn) -> bool:
            nonlocal started
            jobs = await txn.scan_skip_locked(PREFIX)
            for job in jobs:
                started += 1
                await asyncio.sleep(job_ms / 1000)
                txn.delete(job.key)
            return bool(jobs)

        async def work() -> None:
            while (await self.client.transact(take_one)).value:
                pass

        await asyncio.gather(*(work() for _ in range(workers)))
        return started

    async def sagas(self, count: int) -> int:
        worker = self.client.sagas.worker(SAGA, concurrency=IN_FLIGHT)

        @worker.activity(SAGA)
        async def nothing(_: kvorum.Task) -> None:
            pass

        async def one(number: int) -> int:
            await self.client.sagas.start(SAGA, str(number))
            return (await self.client.sagas.wait(str(number))).status == "completed"

        running = asyncio.create_task(worker.run())
        completed = await total(count, one)
        worker.stop()
        await running
        return completed


async def main(endpoints: str, action: str) -> None:
    arguments = json.loads(action)
    actions = Actions(await kvorum.aio.connect(endpoints, deadline_s=DEADLINE_S))
    print(flush=True)
    sys.stdin.read()
    print(await getattr(actions, arguments.pop("action"))(**arguments))


asyncio.run(main(*sys.argv[1:]))
