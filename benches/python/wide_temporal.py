"""Executes one action of the section `wide` with Temporal's SDK. The client and the worker are in this process.

benches/src/sections/wide/interfaces describes the actions, the arguments and the output.
"""

import asyncio
import json
import os
import sys
from datetime import timedelta

from temporalio import activity, workflow
from temporalio.client import Client
from temporalio.worker import UnsandboxedWorkflowRunner, Worker

QUEUE = "bench"
IN_FLIGHT = 32
TIMER_S = 1


@activity.defn
async def one() -> int:
    return 1


@workflow.defn
class Steps:
    @workflow.run
    async def run(self, activities: int) -> int:
        """Runs consecutive activities, or one timer if there are none. Returns the number of steps."""
        if not activities:
            return await asyncio.sleep(TIMER_S, 1)
        timeout = timedelta(minutes=1)
        return sum([await workflow.execute_activity(one, start_to_close_timeout=timeout) for _ in range(activities)])


async def run_workflows(client: Client, count: int, activities: int, in_flight: int) -> int:
    numbers = iter(range(count))

    async def execute(number: int) -> int:
        return await client.execute_workflow(Steps.run, activities, id=str(number), task_queue=QUEUE)

    async def caller() -> int:
        return sum([await execute(number) for number in numbers])

    return sum(await asyncio.gather(*(caller() for _ in range(in_flight))))


async def main(address: str, action: str) -> None:
    arguments = json.loads(action)
    count = arguments["count"]
    workflows, activities, in_flight = {
        "workflows": (count, 1, IN_FLIGHT),
        "workflow_timers": (count, 0, count),
        "activities": (1, count, 1),
    }[arguments["action"]]
    client = await Client.connect(address)
    # Without the sandbox, the worker takes less CPU time away from the node.
    runner = UnsandboxedWorkflowRunner()
    async with Worker(client, task_queue=QUEUE, workflows=[Steps], activities=[one], workflow_runner=runner):
        print(flush=True)
        await asyncio.to_thread(sys.stdin.read)
        print(await run_workflows(client, workflows, activities, in_flight), flush=True)
        # The SDK's native threads can abort the process while the interpreter shuts down.
        os._exit(0)


asyncio.run(main(*sys.argv[1:]))
