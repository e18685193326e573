"""Temporal's HTTP API: routes, parameters, the JSON of payloads, and errors. The addresses are those of this API."""

import asyncio
import http.client
import json
from urllib.parse import quote

from observe import ADDRESSES, Observer, eventually, main, run_scenarios, scenario

DEFAULT = "/api/v1/namespaces/default"
START = {"workflowType": {"name": "Order"}, "task_queue": {"name": "http"}}


def exchange(verb, path, body, headers):
    connection = http.client.HTTPConnection(ADDRESSES[0])
    connection.request(verb, path, json.dumps(body) if isinstance(body, dict) else body, headers)
    response = connection.getresponse()
    return response.status, response.read()


async def call(verb, path, body=None, **headers):
    status, text = await asyncio.to_thread(exchange, verb, path, body, headers)
    return status, json.loads(text)


async def succeed(verb, path, body=None, **headers):
    status, response = await call(verb, path, body, **headers)
    assert status == 200, (path, response)
    return response


@scenario
async def payloads(observer):
    path = f"{DEFAULT}/workflows/{observer.id()}"
    await succeed("POST", path, {**START, "memo": {"fields": {"note": [1]}}, "workflowIdReusePolicy": "AllowDuplicate"})
    binary = {"metadata": {"encoding": "YmluYXJ5L3BsYWlu"}, "data": "+/8="}
    inputs = {
        "values": [1, "é\n", {"a": [True, 1.5]}, [2]],
        "empty": [],
        "unset": None,
        "null": [None],
        "mixed": [1, binary],
        "long": {"payloads": [binary, 2]},
        "message": [{"_protoMessageType": "x.Y", "f": 1}],
        "similar": [{"data": "YQ=="}, {"metadata": {"a": 1}}, {"metadata": {"a": "YQ=="}, "other": 1}],
    }
    for name, value in inputs.items():
        await succeed("POST", f"{path}/signal/{name}", {"input": value, "signalName": "ignored", "namespace": "x"})
    await succeed("POST", f"{path}/signal/without%20body")
    for form, query, accepted in [
        ("short", "", "*/*"),
        ("long", "?noPayloadShorthand", "*/*"),
        ("accepted", "", "application/json+no-payload-shorthand"),
    ]:
        events = (await succeed("GET", f"{path}/history{query}", accept=accepted))["history"]["events"]
        started = events[0]["workflowExecutionStartedEventAttributes"]
        observer.note(form, [started[name] for name in ["memo", "workflowTaskTimeout", "attempt", "taskQueue"]])
        for event in events[2:]:
            signal = event["workflowExecutionSignaledEventAttributes"]
            observer.note(f"{form} {signal['signalName']}", [event["eventId"], event["eventType"], signal.get("input")])


@scenario
async def parameters(observer):
    for number in range(3):
        path = f"/namespaces/default/workflows/{observer.id(number)}"
        run_id = (await succeed("POST", path, {**START, "workflowType": {"name": "Listed"}}))["runId"]
    observer.note("terminate", await call("POST", f"{path}/terminate", {"reason": "test"}))
    for kind in ["HISTORY_EVENT_FILTER_TYPE_CLOSE_EVENT", "2"]:
        query = f"execution.runId={run_id}&waitNewEvent=true&history_event_filter_type={kind}&unknown=1"
        events = (await succeed("GET", f"{path}/history?{query}"))["history"]["events"]
        observer.note(kind, [event["eventType"] for event in events])
    query = quote("WorkflowType = 'Listed'")

    async def groups():
        counts = await succeed("GET", f"{DEFAULT}/workflow-count?query={query}+GROUP+BY+ExecutionStatus")
        return counts.get("count") == "3" and len(counts["groups"]) == 2 and counts["groups"]

    observer.note("groups", sorted(await eventually(groups), key=lambda group: group["count"]))
    pages = f"{DEFAULT}/workflows?query={query}&pageSize=2"
    first = await succeed("GET", pages)
    second = await succeed("GET", f"{pages}&nextPageToken={quote(first['nextPageToken'])}")
    observer.note("pages", [[run["status"] for run in page["executions"]] for page in [first, second]])
    pretty = await asyncio.to_thread(exchange, "GET", f"{DEFAULT}/workflow-count?pretty&query={query}", None, {})
    observer.note("pretty", pretty[1].decode().split())


@scenario
async def schedules_and_namespaces(observer):
    path = f"{DEFAULT}/schedules/{observer.id()}"
    action = {"startWorkflow": {**START, "workflowId": "scheduled", "input": [7]}}
    schedule = {"spec": {"interval": [{"interval": "86400s"}]}, "action": action, "state": {"paused": True}}
    await succeed("POST", path, {"schedule": schedule, "requestId": "1"})
    stored = (await succeed("GET", path))["schedule"]
    observer.note("schedule", [stored["spec"]["interval"][0]["interval"], stored["action"]["startWorkflow"]["input"]])
    times = "startTime=2040-01-01T12:00:00Z&endTime=2040-01-03T12:00:00Z"
    observer.note("times", await call("GET", f"{path}/matching-times?{times}"))
    observer.note("delete", await call("DELETE", f"{path}?identity=me"))
    observer.note("state", (await succeed("GET", "/cluster/namespaces/default"))["namespaceInfo"]["state"])
    observer.note("type", (await succeed("GET", f"{DEFAULT}/search-attributes"))["systemAttributes"]["StartTime"])


@scenario
async def errors(observer):
    path = f"{DEFAULT}/workflows/{observer.id()}"
    await succeed("POST", path, {**START, "requestId": "first"})
    status, error = await call("POST", path, START)
    detail = error["details"][0]
    observer.note("twice", [status, error["code"], error["message"], detail["@type"], detail["startRequestId"]])
    for verb, wrong in [("GET", "/none"), ("PUT", "/workflows"), ("GET", "/workflows/"), ("GET", "-none")]:
        observer.note(f"{verb} {wrong}", await call(verb, DEFAULT + wrong))
    # The texts of these errors come from the parsers.
    bodies = ["{", "[]", '{"unknown":1}', '{"input":"x"}', '{"identity":1}']
    requests = [("POST", "/signal/s", body) for body in bodies] + [("GET", "/history?maximumPageSize=x", None)]
    for verb, suffix, body in requests:
        status, error = await call(verb, path + suffix, body)
        observer.note(f"{suffix} {body}", [status, error["code"]])


if __name__ == "__main__":
    main(lambda: run_scenarios(Observer, 4))
