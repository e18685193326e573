"""The client of kvorum, a distributed, strictly serializable key-value store.

    client = kvorum.connect("127.0.0.1:7400")
    client.put(("user", 1), "Ada")
    client.transact(lambda txn: txn.add("visits", 1))

`kvorum.aio` has the same interface for asyncio, `kvorum.testing` an in-memory store, and `kvorum.temporal` a decorator
for activities.
"""

from . import _process, aio, testing, tuples
from ._blocking._calls import Stream
from ._blocking._client import Client, Consumer, connect
from ._blocking._indexes import Indexes, Query
from ._blocking._leases import Leases
from ._blocking._sagas import Sagas, SagaWorker
from ._blocking._tables import TableClient, TableQuery, TableSnapshot, TableTxn
from ._blocking._txn import Txn, TxnSnapshot
from ._table import Table, TableItem, TablePage, TableRecord
from ._types import (
    Change,
    Committed,
    DeadLetter,
    Event,
    Expiry,
    IndexProgress,
    IndexStatus,
    Key,
    Lease,
    Payload,
    QueryItem,
    QueryPage,
    Record,
    Saga,
    Since,
    Task,
    Value,
    Written,
)
from .errors import (
    ConflictError,
    CorruptError,
    DeniedError,
    DuplicateError,
    Error,
    IncompleteResultsWarning,
    InvalidError,
    StepFailure,
    TooOldError,
    UnavailableError,
    UndeterminedError,
)

__all__ = [
    "Change",
    "Client",
    "Committed",
    "ConflictError",
    "Consumer",
    "CorruptError",
    "DeadLetter",
    "DeniedError",
    "DuplicateError",
    "Error",
    "Event",
    "Expiry",
    "IncompleteResultsWarning",
    "IndexProgress",
    "IndexStatus",
    "Indexes",
    "InvalidError",
    "Key",
    "Lease",
    "Leases",
    "Payload",
    "Query",
    "QueryItem",
    "QueryPage",
    "Record",
    "Saga",
    "SagaWorker",
    "Sagas",
    "Since",
    "StepFailure",
    "Stream",
    "Table",
    "TableClient",
    "TableItem",
    "TablePage",
    "TableQuery",
    "TableRecord",
    "TableSnapshot",
    "TableTxn",
    "Task",
    "TooOldError",
    "Txn",
    "TxnSnapshot",
    "UnavailableError",
    "UndeterminedError",
    "Value",
    "Written",
    "aio",
    "connect",
    "testing",
    "tuples",
]

_process.install()
