"""Runs the `temporal` command."""

import asyncio
import json
import sys
from pathlib import Path

from observe import ADDRESSES, eventually

PROGRAM = Path(sys.executable).with_name("temporal")


async def run(arguments, expect_success=True):
    """Runs the command, and returns its output. The arguments are separated by spaces."""
    process = await asyncio.create_subprocess_exec(
        PROGRAM,
        *arguments.split(),
        *["--address", ADDRESSES[0], "--disable-config-file", "--disable-config-env"],
        stdin=asyncio.subprocess.DEVNULL,
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.PIPE,
    )
    output, errors = (text.decode() for text in await process.communicate())
    assert (process.returncode == 0) == expect_success, f"temporal {arguments}: {process.returncode}\n{output}{errors}"
    return output


async def read(arguments, *fields):
    """Returns the command's JSON output, or the values of some of its fields."""
    value = json.loads(await run(f"{arguments} --output json"))
    return [value.get(field) for field in fields] if fields else value


async def prints(arguments, text):
    """Waits until the command's output contains the text."""

    async def check():
        return text in await run(arguments)

    await eventually(check)
