"""Helpers for the tests of `kvorum import --from-temporal`.

The variable SOURCE has the address of Temporal's server, and PROGRAM the path of the `kvorum` command.
"""

import asyncio
import json
import os
import uuid
from datetime import timedelta

import grpc

from observe import eventually
from raw import MIB, RawObserver, open_channels

SOURCE = os.environ["SOURCE"]
OPTIONS = [("grpc.max_receive_message_length", 128 * MIB), ("grpc.enable_http_proxy", 0)]


class InNamespace(RawObserver):
    def __init__(self, name, channels, namespace):
        super().__init__(name, channels)
        self.namespace = namespace

    async def call(self, method, **fields):
        return await super().call(method, **{"namespace": self.namespace, **fields})

    async def until(self, read, condition):
        async def check():
            return condition(value := await read()) and [value]

        return (await eventually(check))[0]

    async def code(self, calling):
        try:
            await calling
            return "OK"
        except grpc.aio.AioRpcError as error:
            return error.code().name


class Move(InNamespace):
    """A namespace in Temporal. `target` is the same namespace in kvorum.

    The command reads through a proxy, which permits only reading calls, and awaits `before_call` for each of them.
    `responses` maps the name of a method to a function that changes its encoded response.
    """

    def __init__(self, name):
        super().__init__(name, [grpc.aio.insecure_channel(SOURCE, OPTIONS)], f"{name}-{uuid.uuid4().hex[:8]}")
        self.target = InNamespace(name, open_channels(), self.namespace)
        self.process, self.before_call, self.methods = None, None, set()
        self.responses = {}

    async def register(self, **fields):
        await self.call("RegisterNamespace", workflow_execution_retention_period=timedelta(days=3), **fields)
        await self.until(lambda: self.code(self.call("ListWorkflowExecutions")), lambda code: code == "OK")

    async def listed(self, count):
        await self.until(lambda: self.call("CountWorkflowExecutions"), lambda it: it.count >= count)

    async def is_copied(self, suffix="main"):
        return await self.target.code(self.target.describe(suffix)) == "OK"

    def service(self, details):
        async def forward(request, context):
            self.methods.add(method := details.method.rsplit("/", 1)[1])
            if self.before_call:
                request = await self.before_call(method, request) or request
            try:
                response = await self.channels[0].unary_unary(details.method)(request, timeout=60)
                return self.responses.get(method, bytes)(response)
            except grpc.aio.AioRpcError as error:
                await context.abort(error.code(), error.details())

        return grpc.unary_unary_rpc_method_handler(forward)

    async def run_import(self, *options, exit_code=0):
        """Returns the report for the namespace together with the state, or the error message."""
        proxy = grpc.aio.server(handlers=[self])
        address = f"127.0.0.1:{proxy.add_insecure_port('127.0.0.1:0')}"
        await proxy.start()
        arguments = ["--output", "json", "import", "--from-temporal", address, "--namespace", self.namespace, *options]
        pipe = asyncio.subprocess.PIPE
        self.process = await asyncio.create_subprocess_exec(os.environ["PROGRAM"], *arguments, stdout=pipe, stderr=pipe)
        output, errors = await self.process.communicate()
        await proxy.stop(None)
        self.before_call = None
        assert self.process.returncode == exit_code, (self.process.returncode, output, errors)
        assert all(method.startswith(("List", "Describe", "Get")) for method in self.methods), self.methods
        if exit_code not in (0, 1):
            return (output + errors).decode()
        report = json.loads(output)
        return {"state": report["state"], **report["namespaces"][0]}

    async def killed_import(self, is_time):
        """Kills the command at its first call for which `is_time` is true."""

        async def kill(method, request):
            if await is_time(method) and self.before_call:
                self.before_call = None
                self.process.kill()

        self.before_call = kill
        await self.run_import(exit_code=-9)
