"""The operations of the soak test. Many use new names, but all data expires or is deleted, so its size is bounded."""

import asyncio
import random
import time
import uuid
from collections import deque
from datetime import timedelta

import kvorum
import kvorum.aio
import temporalio.client
from temporalio import activity, workflow
from temporalio.api.workflowservice.v1 import DeleteWorkflowExecutionRequest
from temporalio.service import RPCError, RPCStatusCode
from temporalio.worker import UnsandboxedWorkflowRunner, Worker

KEYS, ACCOUNTS, DOCUMENTS, WORDS = 2_000, 100, 500, 300
# The largest values are stored apart from their keys.
VALUE_BYTES = [100, 2_000, 16_000]
RETENTION_S = 60
QUEUE = "soak"
SINK_PREFIX = "document/"
SPLIT_KEYS = ["account/5", "key/5"]
SAGA = {
    "name": "order",
    "version": 1,
    "queue": QUEUE,
    "retention_ms": RETENTION_S * 1000,
    "steps": [
        {"name": "reserve", "activity": "nothing", "compensation": {"activity": "nothing"}},
        {"name": "pay", "txn": "pay"},
    ],
}


def new_name():
    return uuid.uuid4().hex


def any_key(prefix, count):
    return f"{prefix}{random.randrange(count)}"


@activity.defn
async def echo(text: str) -> str:
    return text


@workflow.defn
class Echo:
    @workflow.run
    async def run(self, text: str) -> str:
        await workflow.sleep(0.01)
        return await workflow.execute_activity(echo, text, start_to_close_timeout=timedelta(seconds=10))


class Load:
    def __init__(self, endpoints, client, temporal):
        self.endpoints, self.client, self.temporal = endpoints, client, temporal
        self.started_workflows = deque()
        # The share of each kind in the rate, and its operations, of which one is chosen at random.
        self.kinds = {
            "keys": (0.72, [self.get] * 4 + [self.put] * 4 + [self.put_and_delete, self.put_with_ttl]),
            "transactions": (0.10, [self.transfer]),
            "indexes": (0.08, [self.write_and_query]),
            "leases": (0.03, [self.lease]),
            "sagas": (0.04, [self.saga]),
            "workflows": (0.02, [self.workflow]),
            "connections": (0.01, [self.short_connection]),
        }

    @classmethod
    async def prepare(cls, cluster):
        client = await kvorum.aio.connect(cluster.endpoints, deadline_s=30)
        for kind, field in [("value", "group"), ("count", "group"), ("unique", "serial"), ("text", "text")]:
            await client.indexes.ensure(kind, kind, prefix=SINK_PREFIX, on=f"$.{field}")
        await client.sagas.define(SAGA)
        return cls(cluster.endpoints, client, await temporalio.client.Client.connect(cluster.temporal))

    async def run_workers(self):
        sagas = self.client.sagas.worker(QUEUE)

        @sagas.activity("nothing")
        async def nothing(task):
            pass

        @sagas.txn("pay")
        async def pay(task, txn):
            if task.input_json():
                raise kvorum.StepFailure("the payment was declined", final=True)
            txn.add("payments", 1)

        definitions = {"workflows": [Echo], "activities": [echo], "workflow_runner": UnsandboxedWorkflowRunner()}
        await asyncio.gather(sagas.run(), Worker(self.temporal, task_queue=QUEUE, **definitions).run())

    async def get(self):
        await self.client.get(any_key("key/", KEYS))

    async def put(self):
        await self.client.put(any_key("key/", KEYS), random.randbytes(random.choice(VALUE_BYTES)))

    async def put_and_delete(self):
        key = f"job/{time.time_ns()}"
        await self.client.put(key, "waiting")
        await self.client.delete(key)

    async def put_with_ttl(self):
        await self.client.put(f"session/{new_name()}", "open", ttl_s=RETENTION_S)

    async def transfer(self):
        source, target = (f"account/{number}" for number in random.sample(range(ACCOUNTS), 2))

        async def body(txn):
            balance = await random.choice([txn.get, txn.get_for_update])(source)
            txn.put_json(source, (balance.json() if balance else 0) - 1)
            txn.add(target, 1)

        await self.client.transact(body)

    async def write_and_query(self):
        """Queries wait for all acknowledged writes, so they fail if an index stops."""
        serial, group = new_name(), random.randrange(50)
        text = " ".join([serial, *(any_key("word", WORDS) for _ in range(20))])
        await self.client.put_json(any_key(SINK_PREFIX, DOCUMENTS), {"serial": serial, "group": group, "text": text})
        await asyncio.gather(
            self.client.query("value", "group = ?", group).all(),
            self.client.query("count", "group = ?", group).all(),
            self.client.query("text", search=serial).all(),
            self.client.lookup("unique", serial),
        )

    async def lease(self):
        """Half of the leases are left to expire."""
        lease = await self.client.leases.grant(RETENTION_S)
        await self.client.put(f"lock/{new_name()}", "held", lease=lease.id)
        await random.choice([self.client.leases.keep_alive, self.client.leases.revoke])(lease.id)

    async def saga(self):
        name, is_declined = new_name(), random.random() < 0.2
        await self.client.sagas.start("order", name, is_declined)
        saga = await self.client.sagas.wait(name)
        assert saga.status == ("compensated" if is_declined else "completed"), saga

    async def workflow(self):
        name = new_name()
        self.started_workflows.append((time.monotonic(), name))
        assert await self.temporal.execute_workflow(Echo.run, name, id=name, task_queue=QUEUE) == name
        # As in Temporal, the shortest retention of a namespace is an hour. A deletion runs the same code.
        while self.started_workflows and self.started_workflows[0][0] < time.monotonic() - RETENTION_S:
            old = self.started_workflows.popleft()
            request = DeleteWorkflowExecutionRequest(namespace="default", workflow_execution={"workflow_id": old[1]})
            try:
                await self.temporal.workflow_service.delete_workflow_execution(request, retry=True)
            except RPCError as error:
                if error.status != RPCStatusCode.NOT_FOUND:
                    self.started_workflows.appendleft(old)
                    raise

    async def short_connection(self):
        """Disconnects while a subscription is open."""
        async with await kvorum.aio.connect(self.endpoints, deadline_s=30) as client:
            await anext(await client.subscribe("account/"))

    async def temporary_objects(self):
        """Counts the objects that must expire or be deleted. They are too small to show in the disk space."""
        return {
            "expiring keys": await self.client.count("session/"),
            "leased keys": await self.client.count("lock/"),
            "workflows": (await self.temporal.count_workflows()).count,
        }
