"""The workflows and activities of `programs.py`."""

import asyncio
from collections import defaultdict
from datetime import timedelta

from temporalio import activity, workflow
from temporalio.common import RetryPolicy, SearchAttributeKey
from temporalio.exceptions import ActivityError, ApplicationError, FailureError, TimeoutError

QUEUE, OTHER_QUEUE, UNSERVED_QUEUE = "main", "other", "unserved"
# Longer than any scenario, so that nothing times out by accident.
LONG = timedelta(minutes=10)
TASK_TIMEOUT = timedelta(minutes=2)
COLOR, SIZE = SearchAttributeKey.for_keyword("Color"), SearchAttributeKey.for_int("Size")
# The task tokens of activities that wait for a scenario, by workflow id.
TOKENS = defaultdict(asyncio.Queue)
# The ids of the workflows whose code is broken for now.
BROKEN = set()


def describe_error(error):
    """Returns the types of an error and its causes, with the details that programs rely on."""
    chain = []
    while error:
        details = [type(error).__name__]
        if isinstance(error, ApplicationError):
            details += [error.type, error.message, error.non_retryable, list(error.details)]
        elif isinstance(error, TimeoutError):
            details += [error.type.name, list(error.last_heartbeat_details)]
        elif getattr(error, "retry_state", None):
            details.append(error.retry_state.name)
        chain.append(details)
        error = getattr(error, "cause", None)
    return chain


@activity.defn
async def greet(name):
    return f"Hello, {name}!"


@activity.defn
async def fail_until(attempt):
    info = activity.info()
    if info.attempt < attempt:
        activity.heartbeat(info.attempt)
        raise ApplicationError(f"attempt {info.attempt} failed", info.attempt, type="Flaky")
    return [info.attempt, list(info.heartbeat_details)]


@activity.defn
async def fail_with(options):
    delay = timedelta(seconds=options["delay_s"]) if "delay_s" in options else None
    if delay and activity.info().attempt > 1:
        return "retried"
    raise ApplicationError("failed", non_retryable=options.get("final", False), next_retry_delay=delay)


@activity.defn
async def stall_once(_):
    if details := activity.info().heartbeat_details:
        return list(details)
    activity.heartbeat("halfway")
    activity.raise_complete_async()


@activity.defn
async def hand_over(_):
    """Leaves the completion to the scenario."""
    info = activity.info()
    TOKENS[info.workflow_id].put_nowait(info.task_token)
    activity.raise_complete_async()


@activity.defn
async def heartbeat_forever(_):
    info = activity.info()
    TOKENS[info.workflow_id].put_nowait(info.task_token)
    while True:
        activity.heartbeat()
        await asyncio.sleep(0.2)


def start_activity(name, argument, options):
    """Options that end with `_timeout` are in seconds. `retry` contains arguments of the retry policy."""
    options = {key: timedelta(seconds=value) if key.endswith("_timeout") else value for key, value in options.items()}
    retry = {"initial_interval": timedelta(seconds=options.pop("backoff_s", 0.1)), **options.pop("retry", {})}
    if "schedule_to_close_timeout" not in options:
        options.setdefault("start_to_close_timeout", LONG)
    start = workflow.start_local_activity if options.pop("local", False) else workflow.start_activity
    return start(name, argument, retry_policy=RetryPolicy(**retry), **options)


@workflow.defn
class RunActivity:
    @workflow.run
    async def run(self, name, argument, options):
        return await start_activity(name, argument, options)


@workflow.defn
class CancelActivity:
    """Cancels its activity when it receives a signal."""

    @workflow.run
    async def run(self, options):
        wait = workflow.ActivityCancellationType.WAIT_CANCELLATION_COMPLETED
        self.activity = start_activity("heartbeat_forever", None, {"cancellation_type": wait, **options})
        try:
            await self.activity
        except ActivityError as error:
            return describe_error(error)

    @workflow.signal
    def cancel(self):
        self.activity.cancel()


@workflow.defn
class FanOut:
    @workflow.run
    async def run(self, count):
        names = range(count)
        return await asyncio.gather(*(start_activity("hand_over", None, {"activity_id": str(n)}) for n in names))


@workflow.defn
class Echo:
    @workflow.run
    async def run(self, value=None):
        if workflow.info().workflow_id in BROKEN:
            raise RuntimeError("a bug in the workflow's code")
        return value


@workflow.defn
class FailUntil:
    @workflow.run
    async def run(self, attempt):
        if workflow.info().attempt < attempt:
            raise ApplicationError(f"attempt {workflow.info().attempt} failed", type="Flaky")
        return [workflow.info().attempt, describe_error(workflow.get_last_failure())]


@workflow.defn
class Mailbox:
    """Collects items until it receives `finish`, `fail` or `continue` as an item."""

    def __init__(self):
        self.items = []

    @workflow.run
    async def run(self):
        await workflow.wait_condition(lambda: {"finish", "fail", "continue"} & set(self.items))
        if "fail" in self.items:
            raise ApplicationError("asked to fail")
        if "continue" in self.items:
            workflow.continue_as_new()
        return self.items

    @workflow.signal
    def put(self, item):
        self.items.append(item)

    @workflow.query
    def peek(self, index):
        return self.items[index]

    @workflow.update
    async def add(self, item):
        if item == "slow":
            await workflow.wait_condition(lambda: "go" in self.items)
        if item == "greeting":
            item = await start_activity("greet", "update", {})
        if item == "broken":
            raise ApplicationError("the update failed")
        self.items.append(item)
        return len(self.items)

    @add.validator
    def validate(self, item):
        if not item:
            raise ApplicationError("the item is empty")


@workflow.defn
class Timers:
    woken = False

    @workflow.run
    async def run(self):
        began = workflow.now()
        await workflow.sleep(1)
        slept = workflow.now() - began >= timedelta(seconds=1)
        await workflow.wait_condition(lambda: self.woken, timeout=LONG)
        await workflow.sleep(0.01)
        return slept

    @workflow.signal
    def wake(self):
        self.woken = True


@workflow.defn
class Cron:
    """Counts its runs. The third run waits forever."""

    @workflow.run
    async def run(self):
        runs = (workflow.get_last_completion_result() or 0) + 1
        await workflow.wait_condition(lambda: runs < 3)
        return runs


@workflow.defn
class Countdown:
    @workflow.run
    async def run(self, left):
        info = workflow.info()
        if left:
            workflow.continue_as_new(left - 1, task_queue=OTHER_QUEUE if left == 1 else None)
        return [info.task_queue, bool(info.continued_run_id), info.first_execution_run_id != info.run_id, workflow.memo()]


@workflow.defn
class Parent:
    """Starts a child on another queue, and waits until the child closes or the signal `leave` arrives."""

    left = False

    @workflow.run
    async def run(self, child_id, name, arguments, options):
        options = {"task_queue": OTHER_QUEUE, "task_timeout": TASK_TIMEOUT, **options}
        policy = workflow.ParentClosePolicy[options.pop("policy", "TERMINATE")]
        if "run_timeout" in options:
            options["run_timeout"] = timedelta(seconds=options["run_timeout"])
        if options.pop("retry", False):
            options["retry_policy"] = RetryPolicy(initial_interval=timedelta(milliseconds=100))
        try:
            self.child = await workflow.start_child_workflow(
                name, args=arguments, id=child_id, parent_close_policy=policy, **options
            )
            await workflow.wait_condition(lambda: self.left or self.child.done())
            return "left" if self.left else await self.child
        except FailureError as error:
            return describe_error(error)

    @workflow.signal
    def leave(self):
        self.left = True

    @workflow.signal
    def cancel_child(self):
        self.child.cancel()

    @workflow.signal
    async def forward(self, item):
        await self.child.signal("put", item)


@workflow.defn
class Remote:
    """Signals or cancels another workflow."""

    @workflow.run
    async def run(self, target_id, action):
        target = workflow.get_external_workflow_handle(target_id)
        try:
            await (target.cancel() if action == "cancel" else target.signal("put", action))
            return "delivered"
        except ApplicationError as error:
            return error.type


@workflow.defn
class Markers:
    @workflow.run
    async def run(self):
        patched = workflow.patched("second-version")
        workflow.deprecate_patch("first-version")
        return [patched, await start_activity("greet", "marker", {"local": True})]


@workflow.defn
class Upsert:
    @workflow.run
    async def run(self):
        workflow.upsert_memo({"added": 1, "removed": None})
        workflow.upsert_search_attributes([COLOR.value_set("blue"), SIZE.value_unset()])
        await workflow.sleep(0.01)
        return workflow.memo()


ACTIVITIES = [greet, fail_until, fail_with, stall_once, hand_over, heartbeat_forever]
WORKFLOWS = [RunActivity, CancelActivity, FanOut, Echo, FailUntil, Mailbox, Timers, Cron, Countdown, Parent, Remote]
WORKFLOWS += [Markers, Upsert]
