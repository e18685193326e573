"""Runs the shop of examples/python while the test kills nodes, and then audits it.

Prints a line after each round of customers. Starts rounds until its input is closed.
"""

import asyncio
import os
import sys

import shop
import temporalio.client

import kvorum

CUSTOMERS, STOCK = 6, 3


async def run_round(client: kvorum.aio.Client, number: int) -> list[shop.Order]:
    """All customers compete for one e-mail address, and for a new product. Returns the accepted orders."""
    product, customers = f"vase{number}", range(number * CUSTOMERS, (number + 1) * CUSTOMERS)
    registered = await asyncio.gather(*(shop.register(client, n, f"{number}@example.com") for n in customers))
    assert sum(registered) == 1, registered
    await shop.add_product(client, product, f"The model {product}", STOCK)
    assert await shop.search(client, product) == [product]
    orders = [shop.Order(f"order-{n}", n, product) for n in customers]
    accepted = await asyncio.gather(*(shop.place(client, order) for order in orders))
    assert sum(accepted) == STOCK, accepted
    return [order for order, is_accepted in zip(orders, accepted) if is_accepted]


async def main() -> None:
    client = await kvorum.aio.connect(deadline_s=60)
    temporal = await temporalio.client.Client.connect(os.environ["TEMPORAL_ADDRESS"])
    await shop.create_indexes(client)
    closed = asyncio.Event()
    loop = asyncio.get_running_loop()
    loop.add_reader(sys.stdin, closed.set)
    orders: list[shop.Order] = []
    rounds = 0
    async with shop.shipping_worker(client, temporal):
        while not closed.is_set():
            orders += await run_round(client, rounds)
            rounds += 1
            os.write(1, b"round\n")
        loop.remove_reader(sys.stdin)
        for order in orders:
            assert (
                await temporal.get_workflow_handle(order.id).result()
                == f"{order.product} for customer {order.customer}"
            )

    assert await client.count(("customer",)) == len(await shop.search(client, "model")) == rounds
    assert [record.json() async for record in client.scan(("stock",))] == [0] * rounds
    assert [record.json() async for record in client.scan(("shipped",))] == [STOCK] * rounds
    ids = sorted(order.id for order in orders)
    assert [record.json()["id"] async for record in client.scan(("order",))] == ids
    assert sorted([run.id async for run in temporal.list_workflows()]) == ids
    print("the audit passed")


if __name__ == "__main__":
    asyncio.run(main())
