"""Uses the `temporal` command, with a Python worker. See `observe.py` for the usage."""

from command_line import prints, read, run
from definitions import QUEUE
from observe import eventually, main, run_scenarios, scenario
from sdk import SdkObserver, connect, create_worker, idle

START = f"--task-queue {QUEUE} --task-timeout 120s"


@scenario
async def workflow_commands(t):
    one = f"--workflow-id {t.id()}"
    await run(f'workflow start {one} {START} --type Mailbox --memo owner="ada"')
    handle = await idle(t.handle("main"))
    await run(f'workflow signal {one} --name put --input "one"')
    await idle(handle)
    t.note("query", await read(f"workflow query {one} --name peek --input 0", "queryResult"))
    t.note("stack", "workflow: Mailbox" in await run(f"workflow stack {one}"))
    t.note("update", await read(f'workflow update execute {one} --name add --input "two"', "result"))
    (info,) = await read(f"workflow describe {one}", "workflowExecutionInfo")
    t.note("describe", [info[field] for field in ("type", "status", "historyLength", "taskQueue", "memo")])
    await prints(f"workflow describe {one}", "Pending Activities: 0")
    await run(f"workflow reset {one} --type FirstWorkflowTask --reason test --reapply-exclude Update")
    await idle(handle)
    await run(f'workflow signal {one} --name put --input "finish"')
    t.note("result", await read(f"workflow result {one}", "status", "result"))
    t.note("show", [event["eventType"] for event in (await read(f"workflow show {one}"))["events"]])
    await prints(f"workflow trace {one}", "Mailbox")
    query = f"--query WorkflowId='{t.id()}'"
    await prints(f"workflow list {query}", "Completed")
    await prints(f"workflow list {query}", "Terminated")
    t.note("count", await run(f"workflow count {query}"))


@scenario
async def workflow_ends(t):
    executed = f'workflow execute --workflow-id {t.id()} {START} --type Echo --input "hello"'
    t.note("execute", await read(executed, "status", "result"))
    t.note("follow", "WorkflowExecutionCompleted" in await run(f"workflow show --workflow-id {t.id()} --follow"))
    await run(f"workflow execute --workflow-id {t.id('failing')} {START} --type FailUntil --input 2", expect_success=False)
    await run("workflow describe --workflow-id unknown", expect_success=False)
    for verb in ("cancel", "terminate"):
        handle = await t.mailbox(verb)
        await run(f"workflow {verb} --workflow-id {handle.id}")
        await t.finish(verb, handle)
    started = f'--workflow-id {t.id("signalled")} {START} --type Mailbox --signal-name put --signal-input "finish"'
    await run(f"workflow signal-with-start {started}")
    await t.finish("signal-with-start", t.handle("signalled"))
    await prints(f"workflow count --query WorkflowId='{t.id()}'", "Total: 1")
    await run(f"workflow delete --workflow-id {t.id()} --yes")
    await prints(f"workflow count --query WorkflowId='{t.id()}'", "Total: 0")


@scenario
async def schedule_commands(t):
    one, action = f"--schedule-id {t.id()}", f"--workflow-id {t.id()} {START} --type Echo"
    await run(f"schedule create {one} {action} --interval 1h --paused")
    await run(f"schedule create {one} {action} --interval 1h", expect_success=False)
    await run(f"schedule trigger {one}")
    hours = "--start-time 2024-01-01T00:30:00Z --end-time 2024-01-01T02:30:00Z"
    await run(f"schedule backfill {one} {hours} --overlap-policy AllowAll")
    await prints(f"schedule describe {one}", '"Total":3')
    await t.finish("backfilled", t.handle("main-2024-01-01T02:00:00Z"))
    await run(f'schedule update {one} {action} --calendar {{"year":"2099"}} --notes changed --paused')
    await prints(f"schedule describe {one}", "changed")
    await run(f"schedule toggle {one} --unpause --reason resumed")
    await prints(f"schedule describe {one}", "resumed")
    schedule, info = await read(f"schedule describe {one}", "schedule", "info")
    t.note("describe", [schedule["state"], schedule["policies"], info["actionCount"], info["futureActionTimes"][0]])
    await prints("schedule list", t.id())
    await run(f"schedule delete {one}")
    await run(f"schedule describe {one}", expect_success=False)


@scenario
async def task_queue_commands(t):
    for number in range(3):
        await t.start("Echo", suffix=number, task_queue=t.id())

    async def has_backlog():
        (statistics,) = await read(f"task-queue describe --task-queue {t.id()}", "stats")
        return {one["taskQueueType"]: one["approximateBacklogCount"] for one in statistics}.get("workflow") == 3

    await eventually(has_backlog)
    await prints(f"task-queue describe --task-queue {QUEUE}", "cli-worker")
    (pollers,) = await read(f"task-queue describe --task-queue {QUEUE}", "pollers")
    t.note("pollers", sorted({(one["taskQueueType"], one["identity"]) for one in pollers}))
    await prints(f"task-queue describe --task-queue {QUEUE} --legacy-mode", "cli-worker")
    await prints(f"task-queue list-partition --task-queue {QUEUE}", QUEUE)


@scenario
async def operator_commands(t):
    t.note("health", await run("operator cluster health"))
    t.note("cluster", sorted({"clusterId", "clusterName", "serverVersion"} & set(await read("operator cluster describe"))))
    t.note("system", (await read("operator cluster system"))["capabilities"]["supportsSchedules"])
    one = "--namespace created"
    await run(f"operator namespace create {one} --description first")
    await run(f"operator namespace create {one}", expect_success=False)
    await run(f"operator namespace update {one} --description second --retention 48h")
    info, config = await read(f"operator namespace describe {one}", "namespaceInfo", "config")
    t.note("namespace", [info["state"], info["description"], config["workflowExecutionRetentionTtl"]])
    await prints("operator namespace list", "created")
    await run(f"operator search-attribute create {one} --name Color --type Keyword --name Size --type Int")
    await prints(f"operator search-attribute list {one}", "Color")
    await run(f"operator search-attribute remove {one} --name Size --yes")

    async def is_removed():
        (custom,) = await read(f"operator search-attribute list {one}", "customAttributes")
        return "Size" not in custom and custom

    t.note("attributes", await eventually(is_removed))
    await run(f"operator namespace delete {one} --yes")


@scenario
async def batch_commands(t):
    handles = [await t.mailbox(id=f"batch{number}") for number in range(2)]
    query = "--query WorkflowId='batch0'OR(WorkflowId='batch1')"
    await prints(f"workflow count {query}", "Total: 2")
    (job,) = await read(f"workflow terminate {query} --reason test --yes", "batchJobId")
    for handle in handles:
        await t.finish(handle.id, handle)
    await prints(f"batch describe --job-id {job} --output json", "BATCH_OPERATION_STATE_COMPLETED")
    await prints("batch list", job)


async def program():
    client, worker_client, _ = await connect()
    async with create_worker(worker_client, QUEUE, identity="cli-worker"):
        return await run_scenarios(lambda name: SdkObserver(name, client, worker_client, []), concurrency=6)


main(program)
