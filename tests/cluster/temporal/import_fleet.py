"""Moves 200 waiting workflows to kvorum, and compares their results with those of a control group that stays in Temporal.

See `import_support.py` for the usage.
"""

import asyncio
import time
from datetime import timedelta

from temporalio import activity, workflow
from temporalio.client import Client
from temporalio.common import RetryPolicy
from temporalio.exceptions import ApplicationError
from temporalio.worker import Replayer, UnsandboxedWorkflowRunner, Worker

from import_support import SOURCE, Move
from observe import ADDRESSES, main

COUNT = 200
KINDS = ("timer", "activity", "signal", "child")
MINUTE = timedelta(minutes=1)


@activity.defn
async def square(number: int) -> int:
    if number % 20 == 1 and activity.info().attempt == 1:
        raise ApplicationError("the first attempt fails")
    return number * number


@workflow.defn
class Order:
    def __init__(self):
        self.signals = []

    @workflow.signal
    def add(self, value: str):
        self.signals.append(value)

    @workflow.run
    async def run(self, number: int, kind: str) -> list:
        options = {"start_to_close_timeout": MINUTE, "retry_policy": RetryPolicy(timedelta(milliseconds=10))}
        steps = [await workflow.execute_activity(square, number, **options)]
        if kind == "timer":
            await workflow.wait_condition(lambda: bool(self.signals))
            await asyncio.sleep(float(self.signals[0]) * (number + 4) / COUNT)
        elif kind == "activity":
            steps.append(await workflow.execute_activity(square, number + 20, task_queue="later", **options))
        elif kind == "child":
            arguments = [number, KINDS[1 + number // 4 % 2]]
            steps.append(await workflow.execute_child_workflow(Order.run, args=arguments, id=f"child-{number}"))
        if kind in ("signal", "timer"):
            await workflow.wait_condition(lambda: "after" in self.signals)
        return [kind, *steps, self.signals if kind == "signal" else []]


RUNNER = {"workflows": [Order], "workflow_runner": UnsandboxedWorkflowRunner()}


def worker(client, queue):
    # With more concurrent tasks, they time out on a busy machine.
    options = {"graceful_shutdown_timeout": MINUTE, "max_concurrent_workflow_tasks": 10}
    return Worker(client, task_queue=queue, activities=[square], **options, **RUNNER)


def ids(*kinds):
    own = [f"order-{number}" for number in range(COUNT) if KINDS[number % 4] in kinds]
    return own + [f"child-{number}" for number in range(3, COUNT, 4) if KINDS[1 + number // 4 % 2] in kinds]


async def signal(client, value, *kinds):
    for name in ids(*kinds):
        await client.get_workflow_handle(name).signal(Order.add, value)


async def wait_until_idle(group, names):
    def is_idle(it):
        is_busy = any(pending.activity_id == "1" for pending in it.pending_activities) or it.HasField("pending_workflow_task")
        return it.workflow_execution_info.history_length >= 10 and not is_busy

    for name in names:
        await group.until(lambda: group.call("DescribeWorkflowExecution", execution={"workflow_id": name}), is_idle)


async def begin(group, timer_s=None):
    """Starts the workflows, and stops their worker when all of them wait."""
    await group.register()
    client = await Client.connect(SOURCE, namespace=group.namespace)
    began = time.monotonic()
    async with worker(client, "orders"):
        for number in range(COUNT):
            await client.start_workflow(Order.run, args=[number, KINDS[number % 4]], id=f"order-{number}", task_queue="orders")
        await group.listed(len(ids(*KINDS)))
        await signal(client, "before", "signal")
        await wait_until_idle(group, ids(*KINDS))
        # The timers fire before, during and after the import. They are longer on a slow machine.
        await signal(client, str(timer_s or 30 + time.monotonic() - began), "timer")
        await wait_until_idle(group, ids("timer"))
    await signal(client, "without a worker", "signal")
    return client


async def finish(client):
    async with worker(client, "orders"), worker(client, "later"):
        await signal(client, "after", "signal", "timer")
        return {name: await client.get_workflow_handle(name).result() for name in ids(*KINDS)}


async def program():
    control, moved = await begin(Move("control"), timer_s=1), Move("moved")
    await begin(moved)
    began = time.monotonic()
    report = await moved.run_import()
    print(f"the import took {time.monotonic() - began:.1f} s: {report}")
    assert (report["open_runs"], report["closed_runs"]) == (len(ids(*KINDS)), 0)
    client = await Client.connect(ADDRESSES[0], namespace=moved.namespace)
    expected, results = await asyncio.gather(finish(control), finish(client))
    assert results == expected, {name: (results[name], it) for name, it in expected.items() if results[name] != it}
    histories = [await client.get_workflow_handle(name).fetch_history() for name in results]

    async def each():
        for history in histories:
            yield history

    await Replayer(**RUNNER).replay_workflows(each())
    # Only Temporal gives events a task id.
    timers = [not it.task_id for history in histories for it in history.events if it.HasField("timer_fired_event_attributes")]
    print(f"{len(results)} equal results and replayed histories; {sum(timers)} of {len(timers)} timers fired in kvorum")
    return len(timers) == len(ids("timer"))


main(lambda: asyncio.wait_for(program(), 1800))
