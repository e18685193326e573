"""Notes which fields are present in responses.

A nested message is present even if it is empty. Any other field is present unless it has its default value.
Each call has the label `METHOD NUMBER`, and each field adds its path to it, such as ` History.events 0 HistoryEvent.event_id`.
"""

from collections import Counter

import grpc
from google.protobuf import symbol_database

from observe import eventually, scenario
from raw import LONG, RawObserver, describe_details, json_payload

VALUE = json_payload('"red"')
VALUES = {"payloads": [VALUE]}
FAILURE = {"message": "failed", "application_failure_info": {}}
# The values of optional fields in the style `full`.
OPTIONS = {
    **dict.fromkeys(["input", "result", "details", "signal_input", "last_heartbeat_details", "query_result"], VALUES),
    **dict.fromkeys(["header", "memo"], {"fields": {"color": VALUE}}),
    **dict.fromkeys(["workflow_execution_timeout", "workflow_run_timeout", "heartbeat_timeout"], LONG),
    **dict.fromkeys(["schedule_to_close_timeout", "schedule_to_start_timeout", "start_to_close_timeout"], LONG),
    "search_attributes": {"indexed_fields": {"Color": VALUE}},
    "spec": {"calendar": [{"year": "2090"}], "timezone_name": "UTC"},
    "policies": {"catchup_window": LONG, "pause_on_failure": True},
    "state": {"limited_actions": True, "remaining_actions": 5},
    "priority": {"priority_key": 2},
    "user_metadata": {"summary": VALUE},
    "sdk_metadata": {"sdk_name": "raw"},
    "metering_metadata": {"nonfirst_local_activity_execution_attempts": 1},
}
RUN_OPTIONS = "input header memo search_attributes workflow_run_timeout"
START_OPTIONS = f"{RUN_OPTIONS} workflow_execution_timeout priority"
ACTIVITY_OPTIONS = "input header priority heartbeat_timeout schedule_to_close_timeout schedule_to_start_timeout"


def in_each_style(function):
    """Adds three scenarios, whose requests omit their optional messages, send them empty, or fill them."""
    for style in ("bare", "empty", "full"):

        async def styled(t):
            await function(t)

        styled.__name__ = f"{function.__name__}_{style}"
        scenario(styled)


def present_fields(message, prefix):
    if message.DESCRIPTOR.full_name == "google.protobuf.Any":
        message = symbol_database.Default().GetSymbol(message.TypeName()).FromString(message.value)
    if message.DESCRIPTOR.file.package == "google.protobuf":
        return
    for field, value in message.ListFields():
        yield (path := f"{prefix} {message.DESCRIPTOR.name}.{field.name}")
        if not field.message_type:
            continue
        if field.message_type.GetOptions().map_entry:
            # Keys can be random, so all values have the same path.
            for entry in value.values() if field.message_type.fields_by_name["value"].message_type else ():
                yield from present_fields(entry, path)
        elif field.is_repeated:
            for position, entry in enumerate(value):
                yield from present_fields(entry, f"{path} {position}")
        else:
            yield from present_fields(value, path)


class FieldObserver(RawObserver):
    """Notes every response. Calls whose responses depend on timing go through `unobserved`."""

    def __init__(self, name, channels):
        super().__init__(name, channels)
        self.unobserved, self.counts = RawObserver(name, channels), Counter()
        self.has_event = self.unobserved.has_event

    def optional(self, names):
        """Returns values for optional fields in the scenario's style, which is `full` by default."""
        if self.name.endswith("_bare"):
            return {}
        return {name: {} if self.name.endswith("_empty") else OPTIONS[name] for name in names.split()}

    def start_fields(self, suffix):
        return super().start_fields(suffix) | self.optional(f"{START_OPTIONS} user_metadata")

    def activity(self, suffix="main", **fields):
        return super().activity(suffix, **self.optional(ACTIVITY_OPTIONS) | fields)

    def note_call(self, method, outcome):
        self.counts[method] += 1
        self.note(label := f"{method} {self.counts[method]}", outcome)
        return label

    def note_response(self, method, response):
        for path in dict.fromkeys(present_fields(response, self.note_call(method, "OK"))):
            self.note(path, "present")
        return response

    async def call(self, method, **fields):
        return self.note_response(method, await super().call(method, **fields))

    async def refused(self, method, **fields):
        try:
            await self.call(method, **fields)
        except grpc.aio.AioRpcError as error:
            self.note_call(method, [error.code().name, *describe_details(error)])

    async def until(self, is_ready, method, **fields):
        """Repeats a call until it succeeds and `is_ready` accepts the response, and notes only this response."""

        async def check():
            try:
                response = await self.unobserved.call(method, **fields)
            except grpc.aio.AioRpcError as error:
                if error.code() not in (grpc.StatusCode.NOT_FOUND, grpc.StatusCode.DEADLINE_EXCEEDED):
                    raise
                return None
            return is_ready(response) and response

        return self.note_response(method, await eventually(check))

    async def poll(self, suffix="main", kind="Workflow", **fields):
        fields = {"task_queue": {"name": self.id(suffix)}} | fields
        return await self.until(lambda task: task.task_token, f"Poll{kind}TaskQueue", **fields)

    async def inspect(self, suffix="main", run_id=""):
        """Reads the description, the history and the list entry of a run."""
        info = (await self.describe(suffix, run_id)).workflow_execution_info
        await self.events(suffix, run_id)
        query = f"RunId = '{info.execution.run_id}' AND ExecutionStatus = {info.status}"
        await self.until(lambda page: page.executions, "ListWorkflowExecutions", query=query)
