"""Scenarios that manage workflows from outside: namespaces, resets, lists, schedules and batch operations."""

import asyncio
import uuid
from datetime import datetime, timedelta, timezone

from temporalio.api.batch import v1 as batch
from temporalio.api.common.v1 import ResetOptions, WorkflowExecution
from temporalio.api.enums import v1 as enums
from temporalio.api.filter.v1 import StatusFilter, WorkflowExecutionFilter, WorkflowTypeFilter
from temporalio.api.namespace.v1 import NamespaceConfig, UpdateNamespaceInfo
from temporalio.api.operatorservice import v1 as operator
from temporalio.api.workflowservice import v1 as api
from temporalio.client import (
    Schedule,
    ScheduleActionStartWorkflow,
    ScheduleBackfill,
    ScheduleCalendarSpec,
    ScheduleIntervalSpec,
    ScheduleOverlapPolicy,
    SchedulePolicy,
    ScheduleRange,
    ScheduleSpec,
    ScheduleState,
    ScheduleUpdate,
    WorkflowHistoryEventFilterType,
)
from temporalio.common import SearchAttributeKey, SearchAttributePair, TypedSearchAttributes

from definitions import QUEUE, TASK_TIMEOUT, UNSERVED_QUEUE
from observe import attributes, event_type, eventually, scenario
from sdk import add_search_attributes, create_worker, events, idle, in_namespace, outcome, send

HOUR = timedelta(hours=1)
NEW_YEAR = datetime(2024, 1, 1, tzinfo=timezone.utc)
HOURLY = ScheduleSpec(intervals=[ScheduleIntervalSpec(every=HOUR)])


async def register(t):
    """Registers a namespace with the name of the scenario, and uses it from now on."""
    request = api.RegisterNamespaceRequest(
        namespace=t.name, description="first", workflow_execution_retention_period=24 * HOUR, data={"team": "a"}
    )
    await t.client.workflow_service.register_namespace(request)
    t.client, t.worker_client = in_namespace(t.client, t.name), in_namespace(t.worker_client, t.name)


async def count_reaches(client, query, expected):
    async def check():
        return (await client.count_workflows(query)).count == expected

    await eventually(check)


async def is_gone(describe):
    async def check():
        return await outcome(describe()) == "NOT_FOUND"

    await eventually(check)


@scenario
async def namespaces(t):
    outside = await t.mailbox()
    await register(t)
    service = t.client.workflow_service
    async with create_worker(t.worker_client, QUEUE):
        await t.run("main", "RunActivity", "greet", "namespace", {})
    t.note("same id in another namespace", (await outside.describe()).status.name)
    info, config = UpdateNamespaceInfo(description="second"), NamespaceConfig(workflow_execution_retention_ttl=48 * HOUR)
    await service.update_namespace(api.UpdateNamespaceRequest(namespace=t.name, update_info=info, config=config))
    described = await service.describe_namespace(api.DescribeNamespaceRequest(namespace=t.name))
    info, retention = described.namespace_info, described.config.workflow_execution_retention_ttl
    t.note("described", [info.name, info.state, info.description, dict(info.data), retention.seconds])
    t.note("limits", [info.limits.blob_size_limit_error, info.limits.memo_size_limit_error])
    t.note("by id", (await service.describe_namespace(api.DescribeNamespaceRequest(id=info.id))).namespace_info.name)
    listed = (await service.list_namespaces(api.ListNamespacesRequest(page_size=100))).namespaces
    t.note("listed", sorted({one.namespace_info.name for one in listed} & {"default", t.name}))
    t.note("healthy", await t.client.service_client.check_health())


@scenario
async def cancel_terminate_delete(t):
    cancelled, terminated, running = [await t.mailbox(name) for name in ("cancelled", "terminated", "running")]
    await cancelled.cancel()
    await t.finish("cancelled", cancelled)
    await terminated.terminate("detail", reason="enough")
    await t.finish("terminated", terminated)
    t.note("reason", attributes((await events(terminated))[-1]).reason)
    for handle in (terminated, running):
        execution = WorkflowExecution(workflow_id=handle.id)
        request = api.DeleteWorkflowExecutionRequest(namespace="default", workflow_execution=execution)
        await t.client.workflow_service.delete_workflow_execution(request)
    for handle in (terminated, running):
        await is_gone(handle.describe)
        await count_reaches(t.client, f"WorkflowId = '{handle.id}'", 0)
    await t.run("running", "Echo", "the id is free again")


async def reset(t, handle, event_id, **options):
    request = api.ResetWorkflowExecutionRequest(
        namespace="default",
        workflow_execution=WorkflowExecution(workflow_id=handle.id, run_id=handle.run_id),
        reason="test",
        workflow_task_finish_event_id=event_id,
        request_id=str(uuid.uuid4()),
        **options,
    )
    run_id = (await t.client.workflow_service.reset_workflow_execution(request)).run_id
    return t.client.get_workflow_handle(handle.id, run_id=run_id)


@scenario
async def resets(t):
    first = await t.mailbox()
    await send(first, "put", "one")
    await send(first, "put", "two")
    second = await idle(await reset(t, first, 4))
    await t.finish("first", first)
    await second.signal("put", "finish")
    await t.finish("with signals", second)
    no_signals = [enums.ResetReapplyExcludeType.RESET_REAPPLY_EXCLUDE_TYPE_SIGNAL]
    third = await idle(await reset(t, first, 8, reset_reapply_exclude_types=no_signals), count=2)
    await third.signal("put", "finish")
    await t.finish("without signals", third)
    completed = await t.run("activity", "RunActivity", "greet", "again", {})
    await t.finish("before the activity", await reset(t, completed, 4))
    await t.finish("after the activity", await reset(t, completed, 10))


@scenario
async def reset_with_update(t):
    first = await t.mailbox()
    await first.execute_update("add", "one")
    second = await idle(await reset(t, first, 4), "WORKFLOW_EXECUTION_UPDATE_COMPLETED")
    await second.signal("put", "finish")
    await t.finish("reapplied", second)


@scenario
async def history_pages_and_long_polls(t):
    handle = await t.mailbox()

    async def follow(**options):
        return [event_type(event) async for event in handle.fetch_history_events(wait_new_event=True, **options)]

    close_event = WorkflowHistoryEventFilterType.CLOSE_EVENT
    followers = asyncio.gather(follow(), follow(event_filter_type=close_event))
    for item in ("one", "two", "finish"):
        await send(handle, "put", item)
    t.note("followed", await followers)
    # Temporal skips events if the workflow closes between such small pages: see docs/decisions/processes/temporal-api.md.
    t.note("followed in pages", await follow(page_size=1))
    t.note("paged", [event.event_id async for event in handle.fetch_history_events(page_size=2)])
    request = api.GetWorkflowExecutionHistoryReverseRequest(
        namespace="default", execution=WorkflowExecution(workflow_id=handle.id), maximum_page_size=3
    )
    pages = await all_pages(t.client.workflow_service.get_workflow_execution_history_reverse, request)
    t.note("reversed", [event.event_id for page in pages for event in page.history.events])
    t.note("length", (await handle.describe()).history_length)


async def all_pages(call, request):
    pages = [await call(request)]
    while pages[-1].next_page_token:
        request.next_page_token = pages[-1].next_page_token
        pages.append(await call(request))
    return pages


KEYS = [
    SearchAttributeKey.for_keyword("Shape"),
    SearchAttributeKey.for_int("Count"),
    SearchAttributeKey.for_float("Price"),
    SearchAttributeKey.for_bool("Urgent"),
    SearchAttributeKey.for_datetime("Due"),
    SearchAttributeKey.for_keyword_list("Tags"),
    SearchAttributeKey.for_text("Notes"),
]
ROWS = {
    "a1": ["round", 1, 1.5, True, NEW_YEAR, ["x", "y"], "quick brown fox"],
    "a2": ["square", 20, -2.0, False, NEW_YEAR + HOUR, ["y"], "lazy dog"],
    "b1": ["round", 3, 10.25, False, NEW_YEAR + 48 * HOUR, ["z"], "brown dog"],
    "b2": ["rounded"],
    "c1": [],
}
QUERIES = """
    WorkflowId = 'a1'
    WorkflowId != "a1"
    `WorkflowId` STARTS_WITH 'a'
    WorkflowId NOT STARTS_WITH 'a'
    WorkflowId IN ('a1', 'c1', 'unknown')
    WorkflowId NOT IN ('a1', 'c1')
    WorkflowId > 'b1'
    WorkflowId BETWEEN 'a2' AND 'b2'
    WorkflowType = 'Mailbox' and TaskQueue = 'unserved'
    ExecutionStatus = 'Running'
    ExecutionStatus = 5
    ExecutionStatus != 'Running'
    CloseTime IS NULL
    CloseTime IS NOT NULL
    StartTime > '2024-01-01T00:00:00Z'
    StartTime < '2024-01-01T00:00:00+02:00'
    ExecutionDuration > 100
    ExecutionDuration > '1h'
    HistoryLength = 3
    Shape = 'round'
    Shape != 'round'
    Shape IS NULL
    Shape STARTS_WITH 'round'
    Count >= 3
    Count BETWEEN 1 AND 3
    Count NOT BETWEEN 1 AND 3
    Count IN (1, 20)
    Price < 0
    Price > 1.25
    Urgent = true
    Urgent = false
    Due > '2024-01-01T00:30:00Z'
    Tags = 'y'
    Tags IN ('x', 'z')
    Notes = 'brown'
    Shape = 'round' AND Count > 1 OR WorkflowId = 'c1'
    Shape = 'round' AND (Count > 1 OR WorkflowId = 'c1')
    NOT (WorkflowId = 'a1' OR WorkflowId = 'a2')
"""


async def create_rows(t):
    """Starts the workflows in `ROWS`, terminates two of them, and waits until they are listed."""
    await register(t)
    await add_search_attributes(t.client, KEYS)
    for name, values in ROWS.items():
        pairs = TypedSearchAttributes([SearchAttributePair(*pair) for pair in zip(KEYS, values)])
        await t.start("Mailbox", id=name, task_queue=UNSERVED_QUEUE, search_attributes=pairs, memo={"name": name})
    for name in ("b1", "a1"):
        await t.client.get_workflow_handle(name).terminate()
    await count_reaches(t.client, "ExecutionStatus = 'Terminated'", 2)
    await count_reaches(t.client, "", len(ROWS))


@scenario
async def list_count_and_scan(t):
    await create_rows(t)
    for query in map(str.strip, QUERIES.strip().splitlines()):
        found = [one.id async for one in t.client.list_workflows(query)]
        t.note(query.replace(" = ", "="), [found, (await t.client.count_workflows(query)).count])
    async for one in t.client.list_workflows(page_size=2):
        values = [one.typed_search_attributes.get(key) for key in KEYS]
        t.note(f"row {one.id}", [one.status.name, one.workflow_type, one.task_queue, await one.memo(), values])
    groups = (await t.client.count_workflows("GROUP BY ExecutionStatus")).groups
    t.note("groups", sorted([group.group_values, group.count] for group in groups))

    async def listed(label, call, request):
        pages = await all_pages(call, request)
        t.note(label, [one.execution.workflow_id for page in pages for one in page.executions])

    service, own = t.client.workflow_service, {"namespace": t.name}
    scan = api.ScanWorkflowExecutionsRequest(**own, page_size=2, query="WorkflowId != 'c1'")
    await listed("scan", service.scan_workflow_executions, scan)
    terminated = StatusFilter(status=enums.WorkflowExecutionStatus.WORKFLOW_EXECUTION_STATUS_TERMINATED)
    for label, options in [("all", {}), ("id", {"execution_filter": WorkflowExecutionFilter(workflow_id="a2")})]:
        request = api.ListOpenWorkflowExecutionsRequest(**own, **options)
        await listed(f"open, {label}", service.list_open_workflow_executions, request)
    for label, options in [("type", WorkflowTypeFilter(name="Echo")), ("status", terminated)]:
        request = api.ListClosedWorkflowExecutionsRequest(**own, **{f"{label}_filter": options})
        await listed(f"closed, {label}", service.list_closed_workflow_executions, request)
    registered = await t.client.operator_service.list_search_attributes(operator.ListSearchAttributesRequest(**own))
    t.note("registered", dict(registered.custom_attributes))


async def create_schedule(t, suffix, workflow, spec, memo=None, **options):
    action = ScheduleActionStartWorkflow(workflow, id=t.id(suffix), task_queue=QUEUE, task_timeout=TASK_TIMEOUT)
    return await t.client.create_schedule(t.id(suffix), Schedule(action=action, spec=spec, **options), memo=memo)


async def scheduled_runs(t, schedule, count):
    """Waits until a schedule has started `count` workflows, and returns them."""

    async def check():
        info = (await schedule.describe()).info
        return info.num_actions >= count and info

    actions = [result.action for result in (await eventually(check)).recent_actions]
    return [t.client.get_workflow_handle(one.workflow_id, run_id=one.first_execution_run_id) for one in actions]


def backfill(first_hour, last_hour, overlap):
    start_at = NEW_YEAR + first_hour * HOUR - timedelta(minutes=1)
    return ScheduleBackfill(start_at=start_at, end_at=NEW_YEAR + last_hour * HOUR, overlap=overlap)


@scenario
async def schedule_with_interval(t):
    spec = ScheduleSpec(intervals=[ScheduleIntervalSpec(every=timedelta(seconds=1))])
    state = ScheduleState(limited_actions=True, remaining_actions=2)
    policy = SchedulePolicy(overlap=ScheduleOverlapPolicy.ALLOW_ALL)
    schedule = await create_schedule(t, "main", "Echo", spec, state=state, policy=policy)
    for number, run in enumerate(await scheduled_runs(t, schedule, 2)):
        await t.finish(f"run {number}", run)
    await count_reaches(t.client, f"TemporalScheduledById = '{schedule.id}'", 2)
    description = await schedule.describe()
    t.note("used up", [description.schedule.state.remaining_actions, description.info.next_action_times])


@scenario
async def schedule_lifecycle(t):
    spec = ScheduleSpec(cron_expressions=["0 12 29 2 *"])
    schedule = await create_schedule(t, "main", "Echo", spec, memo={"owner": "ada"})
    t.note("duplicate", await outcome(create_schedule(t, "main", "Echo", spec)))
    description = await schedule.describe()
    t.note("created", [description.schedule.spec.calendars, description.schedule.policy, await description.memo()])
    t.note("next", [f"{time:%m-%d %H:%M}" for time in description.info.next_action_times])

    async def becomes(condition):
        async def check():
            return condition((await schedule.describe()).schedule)

        await eventually(check)

    await schedule.pause(note="holiday")
    await becomes(lambda current: current.state.paused and current.state.note == "holiday")
    await schedule.trigger()
    await t.finish("triggered", (await scheduled_runs(t, schedule, 1))[0])
    await schedule.unpause()
    await becomes(lambda current: not current.state.paused)

    def change(current):
        current.description.schedule.action.workflow = "Markers"
        return ScheduleUpdate(current.description.schedule)

    await schedule.update(change)
    await becomes(lambda current: current.action.workflow == "Markers")

    async def listed():
        entries = [one async for one in await t.client.list_schedules() if one.id == schedule.id]
        return [one for one in entries if one.schedule and one.schedule.action.workflow == "Markers"]

    (entry,) = await eventually(listed)
    t.note("listed", [await entry.memo(), len(entry.info.next_action_times), len(entry.info.recent_actions)])
    await schedule.delete()
    await is_gone(schedule.describe)


@scenario
async def schedule_overlap_policies(t):
    async def with_overlap(policy, expected_runs):
        schedule = await create_schedule(t, policy.name, "Mailbox", HOURLY, state=ScheduleState(paused=True))
        await schedule.backfill(backfill(1, 1, policy))
        first = await idle((await scheduled_runs(t, schedule, 1))[0])
        await schedule.backfill(backfill(2, 3 if "_OTHER" not in policy.name else 2, policy))
        if policy == ScheduleOverlapPolicy.SKIP:

            async def has_skipped():
                return (await schedule.describe()).info.num_actions_skipped_overlap == 2

            await eventually(has_skipped)
        for count in range(1, expected_runs if "BUFFER" in policy.name else 1):
            await send(await idle((await scheduled_runs(t, schedule, count))[-1]), "put", "finish")
        runs = await scheduled_runs(t, schedule, expected_runs)
        return sorted(run.id for run in runs), first

    expected = {"SKIP": 1, "BUFFER_ONE": 2, "BUFFER_ALL": 3, "CANCEL_OTHER": 2, "TERMINATE_OTHER": 2, "ALLOW_ALL": 3}
    results = await asyncio.gather(*(with_overlap(ScheduleOverlapPolicy[name], n) for name, n in expected.items()))
    for name, (ids, first) in zip(expected, results):
        t.note(name, ids)
        await t.history(name, first)


@scenario
async def schedule_specs(t):
    def calendar(**fields):
        return ScheduleCalendarSpec(**{name: [ScheduleRange(*limits)] for name, limits in fields.items()})

    specs = {
        "offset": ScheduleSpec(intervals=[ScheduleIntervalSpec(every=30 * HOUR, offset=HOUR / 2)]),
        "calendar": ScheduleSpec(calendars=[calendar(hour=(8, 16, 8), day_of_week=(2, 3))]),
        "cron": ScheduleSpec(cron_expressions=["15 9 * JAN MON-WED", "@weekly"]),
        "time zone": ScheduleSpec(cron_expressions=["@daily"], time_zone_name="America/New_York"),
        "skip": ScheduleSpec(cron_expressions=["@daily"], skip=[calendar(day_of_month=(2, 5))]),
        "bounds": ScheduleSpec(HOURLY.calendars, HOURLY.intervals, start_at=NEW_YEAR + HOUR, end_at=NEW_YEAR + 3 * HOUR),
    }
    for name, spec in specs.items():
        schedule = await create_schedule(t, name, "Echo", spec, state=ScheduleState(paused=True))
        request = api.ListScheduleMatchingTimesRequest(
            namespace="default", schedule_id=schedule.id, start_time=NEW_YEAR + HOUR / 60, end_time=NEW_YEAR + 160 * HOUR
        )
        times = (await t.client.workflow_service.list_schedule_matching_times(request)).start_time
        t.note(name, [time.ToJsonString() for time in times])


@scenario
async def batch_operations(t):
    service, (payload,) = t.client.workflow_service, await t.client.data_converter.encode(["finish"])
    first_task = ResetOptions(first_workflow_task={})
    operations = {
        "signal": batch.BatchOperationSignal(signal="put", input={"payloads": [payload]}, identity="test"),
        "cancellation": batch.BatchOperationCancellation(identity="test"),
        "termination": batch.BatchOperationTermination(identity="test"),
        "reset": batch.BatchOperationReset(identity="test", options=first_task),
        "deletion": batch.BatchOperationDeletion(identity="test"),
    }
    spared = await t.mailbox("spared")
    for name, operation in operations.items():
        handles = [await t.mailbox(f"{name}-{number}") for number in range(2)]
        query = f"WorkflowId STARTS_WITH '{t.id(name)}'"
        await count_reaches(t.client, query, 2)
        executions = [WorkflowExecution(workflow_id=one.id, run_id=one.run_id) for one in handles]
        targets = {"executions": executions} if name == "reset" else {"visibility_query": query}
        job = {"namespace": "default", "job_id": t.id(name)}
        request = api.StartBatchOperationRequest(**job, **targets, reason="test", **{f"{name}_operation": operation})

        async def has_started():
            # Temporal runs one operation at a time, and learns late that the previous one has ended.
            started = await outcome(service.start_batch_operation(request))
            assert not isinstance(started, str) or started == "RESOURCE_EXHAUSTED", started
            return started != "RESOURCE_EXHAUSTED"

        async def has_ended():
            state = await service.describe_batch_operation(api.DescribeBatchOperationRequest(**job))
            return state.state != enums.BatchOperationState.BATCH_OPERATION_STATE_RUNNING and state

        await eventually(has_started)
        end = await eventually(has_ended)
        counts = [end.total_operation_count, end.complete_operation_count, end.failure_operation_count]
        t.note(name, [end.operation_type, end.state, end.reason, counts])
        for handle in handles:
            await (is_gone(handle.describe) if name == "deletion" else t.finish(handle.id, handle))

    async def all_are_listed():
        listed = await service.list_batch_operations(api.ListBatchOperationsRequest(namespace="default"))
        return {one.job_id for one in listed.operation_info} == set(map(t.id, operations))

    await eventually(all_are_listed)
    await t.history("spared", spared)
