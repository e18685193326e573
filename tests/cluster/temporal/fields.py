"""Makes every supported call, and notes which fields each response has. See `observe.py` for the usage."""

import fields_management  # noqa: F401
import fields_workflows  # noqa: F401
from fields_support import FieldObserver
from observe import main, run_scenarios
from raw import RawObserver, open_channels


async def program():
    channels = open_channels()
    await RawObserver("", channels).call("AddSearchAttributes", search_attributes={"Color": "INDEXED_VALUE_TYPE_KEYWORD"})
    return await run_scenarios(lambda name: FieldObserver(name, channels), concurrency=12)


main(program)
