"""The client of kvorum, a distributed, strictly serializable key-value store.

    client = kvorum.connect("127.0.0.1:7400")
    client.put(("user", 1), "Ada")
    client.transact(lambda txn: txn.add("visits", 1))

`kvorum.aio` has the same interface for asyncio, `kvorum.testing` an in-memory store, and `kvorum.temporal` a decorator
for activities.
"""

from . import _process, aio, testing, tuples
from ._activity_types import HotKey, HotKeys, KeyRange, LockInfo, LockList, ShardInfo, SizeEstimate
from ._blocking._activity import Activity
from ._blocking._calls import Stream
from ._blocking._client import Client, connect
from ._blocking._cluster import ClusterInfo
from ._blocking._consumer import Consumer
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
    OutOfBoundsError,
    StepFailure,
    TooOldError,
    UnavailableError,
    UndeterminedError,
)

__all__ = [
    "Activity",
    "Change",
    "Client",
    "ClusterInfo",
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
    "HotKey",
    "HotKeys",
    "IncompleteResultsWarning",
    "IndexProgress",
    "IndexStatus",
    "Indexes",
    "InvalidError",
    "Key",
    "KeyRange",
    "Lease",
    "Leases",
    "LockInfo",
    "LockList",
    "OutOfBoundsError",
    "Payload",
    "Query",
    "QueryItem",
    "QueryPage",
    "Record",
    "Saga",
    "SagaWorker",
    "Sagas",
    "ShardInfo",
    "Since",
    "SizeEstimate",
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
