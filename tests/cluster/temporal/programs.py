"""Runs the scenarios that use Temporal's Python SDK, and replays their histories. See `observe.py` for the usage."""

from temporalio.worker import Replayer

import scenarios_management  # noqa: F401
import scenarios_workflows  # noqa: F401
from definitions import OTHER_QUEUE, QUEUE
from observe import main, run_scenarios
from sdk import RUNNER_OPTIONS, SdkObserver, connect, create_worker


async def replay(histories):
    async def each():
        for history in histories:
            yield history

    await Replayer(**RUNNER_OPTIONS).replay_workflows(each())


async def program():
    client, first, second = await connect()
    histories = []
    async with create_worker(first, QUEUE), create_worker(second, OTHER_QUEUE):
        passed = await run_scenarios(lambda name: SdkObserver(name, client, first, histories), concurrency=12)
    await replay(histories)
    return passed


main(program)
