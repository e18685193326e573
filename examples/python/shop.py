"""A shop with unique e-mail addresses, a contended stock, a search, and orders that a Temporal workflow ships.

Set KVORUM_ENDPOINTS and TEMPORAL_ADDRESS to choose the cluster. All operations are idempotent, so the shop can repeat
them when nodes fail.
"""

import asyncio
import os
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from datetime import timedelta
from typing import TypeVar

import temporalio.client
from temporalio import activity, workflow
from temporalio.worker import Worker

import kvorum
from kvorum.aio import Client, Txn
from kvorum.temporal import KvorumPlugin, transactional

T = TypeVar("T")


@dataclass
class Order:
    id: str
    customer: int
    product: str


@activity.defn
@transactional
async def ship(txn: Txn, order: Order) -> str:
    """Counts the parcel exactly once, however often Temporal attempts the activity."""
    txn.add(("shipped", order.product), 1)
    return f"{order.product} for customer {order.customer}"


@workflow.defn
class ShipOrder:
    @workflow.run
    async def run(self, order: Order) -> str:
        return await workflow.execute_activity(ship, order, start_to_close_timeout=timedelta(seconds=10))


def shipping_worker(client: Client, temporal: temporalio.client.Client) -> Worker:
    return Worker(
        temporal, task_queue="shipping", workflows=[ShipOrder], activities=[ship], plugins=[KvorumPlugin(client)]
    )


async def retry(operation: Callable[[], Awaitable[T]]) -> T:
    """Repeats an idempotent operation. This only matters for outages that outlast the client's own retries."""
    for _ in range(10):
        try:
            return await operation()
        except (kvorum.UnavailableError, kvorum.UndeterminedError, kvorum.ConflictError):
            await asyncio.sleep(0.5)
    return await operation()


async def create_indexes(client: Client) -> None:
    await retry(lambda: client.indexes.ensure("emails", "unique", prefix=("customer",), on="$.email"))
    await retry(lambda: client.indexes.ensure("products", "text", prefix=("product",), on="$.description"))


async def register(client: Client, customer: int, email: str) -> bool:
    """Returns `False` if another customer has the address."""
    try:
        await retry(lambda: client.put_json(("customer", customer), {"email": email.lower()}))
    except kvorum.DuplicateError:
        return False
    return True


async def add_product(client: Client, product: str, description: str, stock: int) -> None:
    async def add(txn: Txn) -> None:
        if await txn.get(("product", product)) is None:
            txn.put_json(("product", product), {"description": description})
            txn.add(("stock", product), stock)

    await retry(lambda: client.transact(add))


async def search(client: Client, text: str) -> list[str]:
    """Returns the matching products, including those that have just been added."""
    query = client.query("products", search=text, at_least=await retry(client.timestamp))
    return [kvorum.tuples.unpack(item.key)[1] for item in await retry(query.all) if item.key]


async def place(client: Client, order: Order) -> bool:
    """Takes a piece from the stock, stores the order and starts its workflow, atomically. `False` means sold out."""

    async def buy(txn: Txn) -> bool:
        # With the lock, customers wait for their turn instead of conflicting.
        stock = await txn.get_for_update(("stock", order.product))
        if await txn.get(("order", order.id)):
            return True
        if stock is None or stock.json() < 1:
            return False
        txn.put_json(("stock", order.product), stock.json() - 1)
        txn.put_json(("order", order.id), order)
        txn.start_workflow("ShipOrder", order, id=order.id, task_queue="shipping")
        return True

    return (await retry(lambda: client.transact(buy))).value


async def main() -> None:
    client = await kvorum.aio.connect()
    temporal = await temporalio.client.Client.connect(os.environ.get("TEMPORAL_ADDRESS", "127.0.0.1:7233"))
    await create_indexes(client)

    registered = await asyncio.gather(*(register(client, n, f"user{n % 8}@example.com") for n in range(16)))
    customers = [n for n in range(16) if registered[n]]
    print(f"{len(customers)} of 16 registrations had a new e-mail address")

    await add_product(client, "lamp", "A red desk lamp", stock=5)
    await add_product(client, "desk", "A desk of oak", stock=1)
    [product] = await search(client, "desk lam*")
    print(f"the search found the {product}")

    orders = [Order(f"order-{customer}", customer, product) for customer in customers]
    accepted = await asyncio.gather(*(place(client, order) for order in orders))
    print(f"{sum(accepted)} of {len(orders)} orders were accepted")

    async with shipping_worker(client, temporal):
        for order, is_accepted in zip(orders, accepted):
            if is_accepted:
                await temporal.get_workflow_handle(order.id).result()
    print(
        f"shipped: {await client.counter(('shipped', product))}, in stock: {await client.counter(('stock', product))}"
    )


if __name__ == "__main__":
    asyncio.run(main())
