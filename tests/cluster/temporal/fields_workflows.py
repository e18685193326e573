"""The scenarios of `fields.py` for workflows, activities and Nexus operations."""

import asyncio

from fields_support import ACTIVITY_OPTIONS, FAILURE, OPTIONS, RUN_OPTIONS, START_OPTIONS, VALUE, VALUES, in_each_style
from observe import scenario
from raw import LONG, SECOND, TASK_TIMEOUT, command, complete, update_message

NEW_OPTIONS = {"activity_options": {"heartbeat_timeout": LONG}, "update_mask": {"paths": ["heartbeat_timeout"]}}
SLOW_RETRY = {"initial_interval": LONG / 2}


@in_each_style
async def one_workflow(t):
    await t.start(request_id="start")
    await t.start(request_id="start")
    await t.start(workflow_id_conflict_policy="WORKFLOW_ID_CONFLICT_POLICY_USE_EXISTING")
    await t.refused("StartWorkflowExecution", **t.start_fields("main"))
    await t.inspect()
    own = {"execution_filter": {"workflow_id": t.id()}}
    await t.call("ListOpenWorkflowExecutions", **own)
    result = {"execution": t.execution(), "wait_new_event": True, "history_event_filter_type": "HISTORY_EVENT_FILTER_TYPE_CLOSE_EVENT"}
    await t.call("GetWorkflowExecutionHistory", **result)
    for _ in range(2):
        await t.call("RespondWorkflowTaskFailed", task_token=(await t.poll()).task_token, failure=FAILURE)
    task = await t.poll()
    await t.describe()
    commands = [
        command("start_timer", timer_id="long", start_to_fire_timeout=LONG),
        command("start_timer", timer_id="short", start_to_fire_timeout=SECOND),
        command("record_marker", marker_name="marker", **t.optional("header")),
        command("upsert_workflow_search_attributes", search_attributes=OPTIONS["search_attributes"]),
        command("modify_workflow_properties", upserted_memo=OPTIONS["memo"]),
    ]
    await t.respond(task, *commands, binary_checksum="build", **t.optional("sdk_metadata metering_metadata"))
    sticky = {"name": t.id("sticky"), "kind": "TASK_QUEUE_KIND_STICKY", "normal_name": t.id()}
    again = {"force_create_new_workflow_task": True, "return_new_workflow_task": True}
    again["sticky_attributes"] = {"worker_task_queue": sticky, "schedule_to_start_timeout": TASK_TIMEOUT}
    await t.respond((await t.respond(await t.poll(), command("cancel_timer", timer_id="long"), **again)).workflow_task)
    await t.call("ResetStickyTaskQueue", execution=t.execution())
    await t.signal(**t.optional("input header"))
    await t.respond(await t.poll(), complete(**t.optional("result")))
    await t.inspect()
    await t.call("ListClosedWorkflowExecutions", **own)
    await t.call("GetWorkflowExecutionHistoryReverse", execution=t.execution())
    await t.call("GetWorkflowExecutionHistory", **result)
    for query in (f"WorkflowId = '{t.id()}'", "WorkflowId = 'none'"):
        await t.call("ScanWorkflowExecutions", query=query)
        await t.call("CountWorkflowExecutions", query=f"{query} GROUP BY ExecutionStatus")
    await t.on_workflow("Delete")


@in_each_style
async def chains_of_runs(t):
    task = (await t.start(request_eager_execution=True, retry_policy={"maximum_attempts": 2})).eager_workflow_task
    endings = [
        command("fail_workflow_execution", failure=FAILURE),
        command("continue_as_new_workflow_execution", backoff_start_interval=SECOND, **t.optional(RUN_OPTIONS)),
    ]
    for ending in endings:
        await t.respond(task, ending)
        await t.inspect(run_id=task.workflow_execution.run_id)
        task = await t.poll()
    await t.respond(task)
    await t.signal()
    await t.on_workflow("Reset", workflow_task_finish_event_id=4, reason="test")
    await t.inspect(run_id=task.workflow_execution.run_id)
    await t.inspect()
    await t.respond(await t.first_task("cron", cron_schedule="@every 2s"), complete(**t.optional("result")))
    await t.poll("cron")
    await t.on_workflow("Terminate", "cron", reason="test", **t.optional("details"))
    await t.inspect("cron")


@in_each_style
async def interrupted_workflows(t):
    for _ in range(2):
        signal = {"signal_name": "signal", **t.optional("signal_input")}
        await t.call("SignalWithStartWorkflowExecution", **t.start_fields("main"), **signal, workflow_start_delay=LONG)
        await t.inspect()
    for verb in ("Pause", "Unpause"):
        await t.call(f"{verb}WorkflowExecution", workflow_id=t.id(), reason="test")
        await t.describe()
    await t.on_workflow("RequestCancel", reason="test")
    await t.respond(await t.poll(), command("cancel_workflow_execution", **t.optional("details")))
    await t.inspect()
    await t.start("late", workflow_run_timeout=SECOND)
    await t.has_event("WORKFLOW_EXECUTION_TIMED_OUT", "late")
    await t.inspect("late")
    await t.start("slow", workflow_task_timeout=SECOND, request_eager_execution=True)
    await t.poll("slow")
    await t.refused("RespondWorkflowTaskCompleted", task_token=(await t.first_task("bad")).task_token, commands=[command("start_timer")])
    await t.poll("bad")


@in_each_style
async def children(t):
    task = await t.first_task()
    endings = {
        "completed": complete(**t.optional("result")),
        "failed": command("fail_workflow_execution", failure=FAILURE),
        "canceled": command("cancel_workflow_execution", **t.optional("details")),
    }

    def child(suffix, **fields):
        return command("start_child_workflow_execution", **t.unobserved.start_fields(suffix) | t.optional(START_OPTIONS) | fields)

    async def step(*commands):
        await t.respond(task, *commands)
        return await t.unobserved.poll()

    for suffix, ending in endings.items():
        task = await step(child(suffix))
        await t.describe()
        await t.respond(await t.poll(suffix), ending)
        await t.inspect(suffix)
        task = await step()
    task = await step(child("child"))
    await t.has_event("WORKFLOW_TASK_SCHEDULED", "child")
    task = await step(child("child"))
    for suffix in ("child", "none"):
        signal = {"execution": t.execution(suffix), "signal_name": "signal", **t.optional("input header")}
        task = await step(command("signal_external_workflow_execution", **signal))
        task = await step(command("request_cancel_external_workflow_execution", workflow_id=t.id(suffix)))
    await t.on_workflow("Terminate", "child")
    await t.inspect("child")
    await t.respond(await step(), child("late", workflow_run_timeout=5 * SECOND))
    await t.has_event("CHILD_WORKFLOW_EXECUTION_TIMED_OUT")
    await t.events()


@in_each_style
async def queries_and_updates(t):
    start = {"namespace": "default", **t.start_fields("main"), "workflow_id_conflict_policy": "WORKFLOW_ID_CONFLICT_POLICY_FAIL"}
    operations = [{"start_workflow": start}, {"update_workflow": {"namespace": "default", **t.update_fields("first", stage="ACCEPTED")}}]
    calling = asyncio.create_task(t.call("ExecuteMultiOperation", operations=operations))
    await t.respond(task := await t.poll(), messages=[update_message(task, "Acceptance")])
    await calling
    await t.call("PollWorkflowExecutionUpdate", update_ref={"workflow_execution": t.execution(), "update_id": "first"})
    answers = {
        "rejected": {"Rejection": {"failure": FAILURE}},
        "ignored": {},
        "completed": {"Acceptance": {}, "Response": {"outcome": {"success": VALUES}}},
    }
    for name, messages in answers.items():
        calling = asyncio.create_task(t.call("UpdateWorkflowExecution", **t.update_fields(name)))
        task = await t.poll()
        await t.respond(task, messages=[update_message(task, kind, **fields) for kind, fields in messages.items()])
        await calling
    query = {"execution": t.execution(), "query": {"query_type": "query", **t.optional("header")}}
    for result, fields in {"ANSWERED": t.optional("query_result"), "FAILED": {"failure": FAILURE}}.items():
        calling = asyncio.create_task(t.refused("QueryWorkflow", **query))
        token = (await t.poll()).task_token
        await t.call("RespondQueryTaskCompleted", task_token=token, completed_type=f"QUERY_RESULT_TYPE_{result}", **fields)
        await calling
    await t.on_workflow("Terminate")
    await t.call("QueryWorkflow", **query, query_reject_condition="QUERY_REJECT_CONDITION_NOT_OPEN")
    for name in ("first", "completed"):
        await t.call("PollWorkflowExecutionUpdate", update_ref={"workflow_execution": t.execution(), "update_id": name})
    await t.on_workflow("Reset", workflow_task_finish_event_id=4)
    await t.poll()


@in_each_style
async def activity_results(t):
    results = {
        "Completed": t.optional("result"),
        "Failed": {"failure": FAILURE, **t.optional("last_heartbeat_details")},
        "Canceled": t.optional("details"),
    }
    for result, fields in results.items():
        for by in ("", "ById"):
            task = await t.started_activity(suffix := result + by, retry_policy={"maximum_attempts": 1})
            ids = {"workflow_id": t.id(suffix), "activity_id": "a"} if by else {"task_token": task.task_token}
            if result == "Canceled":
                await t.signal(suffix)
                await t.respond(await t.poll(suffix), command("request_cancel_activity_task", scheduled_event_id=5))
            await t.call(f"RecordActivityTaskHeartbeat{by}", **ids, **t.optional("details"))
            await t.describe(suffix)
            await t.call(f"RespondActivityTask{result}{by}", **ids, **fields)
            await t.events(suffix)
    eager = t.activity(request_eager_execution=True, start_to_close_timeout=SECOND, retry_policy={"maximum_attempts": 1})
    await t.respond(await t.first_task(), eager)
    await t.poll()


@in_each_style
async def pending_activities(t):
    await t.respond(await t.first_task(), t.activity(retry_policy=SLOW_RETRY))
    await t.describe()
    task = await t.poll(kind="Activity")
    await t.describe()
    await t.call("RespondActivityTaskFailed", task_token=task.task_token, failure=FAILURE, **t.optional("last_heartbeat_details"))
    for method, fields in {"UpdateActivityOptions": NEW_OPTIONS, "PauseActivity": {}, "UnpauseActivity": {}}.items():
        await t.describe()
        await t.call(method, execution=t.execution(), id="a", **fields)
    await t.poll(kind="Activity")
    await t.describe()
    await t.call("ResetActivity", execution=t.execution(), id="a")
    await t.on_workflow("Terminate")
    await t.describe()


@in_each_style
async def standalone_activities(t):
    async def call(method, **fields):
        await t.call(method, activity_id=t.id(), **fields)
        included = {f"include_{part}": True for part in ("input", "outcome", "heartbeat_details", "last_failure")}
        await t.call("DescribeActivityExecution", activity_id=t.id(), **included)

    async def listed(status):
        query = f"ActivityId = '{t.id()}' AND ExecutionStatus = '{status}'"
        await t.until(lambda page: page.executions, "ListActivityExecutions", query=query)
        await t.call("CountActivityExecutions", query=f"{query} GROUP BY ExecutionStatus")

    start = {"activity_type": {"name": "Raw"}, "task_queue": {"name": t.id()}, "start_to_close_timeout": LONG}
    start |= t.optional(f"{ACTIVITY_OPTIONS} search_attributes user_metadata")
    await call("StartActivityExecution", **start, retry_policy=SLOW_RETRY)
    await listed("Running")
    await t.poll(kind="Activity")
    await call("RecordActivityTaskHeartbeatById", **t.optional("details"))
    await call("RespondActivityTaskFailedById", failure=FAILURE)
    await call("UpdateActivityExecutionOptions", **NEW_OPTIONS)
    for verb in ("Pause", "Unpause", "Reset"):
        await call(f"{verb}ActivityExecution")
    await t.poll(kind="Activity")
    await call("RespondActivityTaskCompletedById", **t.optional("result"))
    await call("PollActivityExecution")
    await listed("Completed")
    for verb in ("RequestCancel", "Terminate"):
        await call("StartActivityExecution", **start)
        await call(f"{verb}ActivityExecution", reason="test")
    await t.call("DeleteActivityExecution", activity_id=t.id())


@scenario
async def unusual_requests(t):
    await t.start(input={"payloads": [{**VALUE, "external_payloads": [{"size_bytes": 1}]}]})
    task = await t.poll(worker_version_capabilities={"build_id": "build"})
    await t.respond(task, command("start_timer", timer_id="timer"), worker_version_stamp={"build_id": "build"})
    await t.respond(await t.poll())
    for verb in ("Pause", "Unpause"):
        await t.call(f"{verb}WorkflowExecution", workflow_id=t.id(), request_id="")
    await t.on_workflow("Terminate", identity="")
    await t.inspect()
    start = {"activity_type": {"name": "Raw"}, "task_queue": {"name": t.id()}, "start_to_close_timeout": LONG}
    await t.call("StartActivityExecution", activity_id=t.id(), **start, start_delay={})
    await t.call("DescribeActivityExecution", activity_id=t.id())


async def nexus_operation(t):
    """Creates an endpoint, and returns the fields of an operation for it."""
    name, target = t.name.replace("_", "-"), {"worker": {"namespace": "default", "task_queue": t.id()}}
    await t.call("CreateNexusEndpoint", spec={"name": name, "target": target})
    operation = {"endpoint": name, "service": "shop", "operation": "buy"}
    await t.unobserved.wait_for_endpoint(operation)
    operation |= dict.fromkeys(t.optional("input"), VALUE)
    return operation | t.optional("schedule_to_close_timeout schedule_to_start_timeout start_to_close_timeout")


async def answer(t, **response):
    task = await t.poll(kind="Nexus")
    await t.call("RespondNexusTaskCompleted", task_token=task.task_token, response=response)
    return task.request.start_operation


@in_each_style
async def nexus_operations(t):
    schedule = command("schedule_nexus_operation", **await nexus_operation(t))
    await t.respond(await t.first_task(), schedule)
    await t.describe()
    start = await answer(t, start_operation={"async_success": {"operation_token": "t"}})
    for suffix in ("backing", "late"):
        await t.start(suffix, completion_callbacks=[{"nexus": {"url": start.callback, "header": dict(start.callback_header)}}])
    await t.inspect("backing")
    await t.respond(await t.poll(), command("request_cancel_nexus_operation", scheduled_event_id=5))
    await answer(t, cancel_operation={})
    await t.respond(await t.poll())
    await t.describe()
    await t.respond(await t.poll("backing"), command("cancel_workflow_execution"))
    await t.until(lambda it: it.callbacks[0].attempt, "DescribeWorkflowExecution", execution=t.execution("backing"))
    await t.respond(await t.poll(), schedule)
    failure = {"message": "refused", "nexus_handler_failure_info": {"type": "BAD_REQUEST"}}
    await t.call("RespondNexusTaskFailed", task_token=(await t.poll(kind="Nexus")).task_token, failure=failure)
    await t.respond(await t.poll(), schedule)
    await answer(t, start_operation={"sync_success": {"payload": VALUE}})
    await t.respond(await t.poll(), complete())
    await t.on_workflow("Terminate", "late")
    await t.until(lambda it: it.callbacks[0].attempt, "DescribeWorkflowExecution", execution=t.execution("late"))


@in_each_style
async def standalone_operations(t):
    async def call(verb, **fields):
        await t.call(f"{verb}NexusOperationExecution", operation_id=t.id(), **fields)
        await t.call("DescribeNexusOperationExecution", operation_id=t.id(), include_input=True, include_outcome=True)

    async def listed(status):
        query = f"OperationId = '{t.id()}' AND ExecutionStatus = '{status}'"
        await t.until(lambda page: page.operations, "ListNexusOperationExecutions", query=query)
        await t.call("CountNexusOperationExecutions", query=f"{query} GROUP BY ExecutionStatus")

    start = await nexus_operation(t) | t.optional("search_attributes user_metadata")
    await call("Start", **start)
    await listed("Running")
    await answer(t, start_operation={"sync_success": {"payload": VALUE}})
    await call("Poll")
    await listed("Completed")
    await call("Start", **start)
    await answer(t, start_operation={"async_success": {"operation_token": "t"}})
    await call("Poll", wait_stage="NEXUS_OPERATION_WAIT_STAGE_STARTED")
    for verb in ("RequestCancel", "Terminate"):
        await call(verb, reason="test")
    await t.call("DeleteNexusOperationExecution", operation_id=t.id())
