"""The asyncio interface. It has the same methods, results and exceptions as the blocking one in `kvorum`."""

from ._activity import Activity
from ._calls import Stream
from ._client import Client, connect
from ._cluster import ClusterInfo
from ._consumer import Consumer
from ._indexes import Indexes, Query
from ._leases import Leases
from ._sagas import Sagas, SagaWorker
from ._tables import TableClient, TableQuery, TableSnapshot, TableTxn
from ._txn import Txn, TxnSnapshot

__all__ = [
    "Activity",
    "Client",
    "ClusterInfo",
    "Consumer",
    "Indexes",
    "Leases",
    "Query",
    "SagaWorker",
    "Sagas",
    "Stream",
    "TableClient",
    "TableQuery",
    "TableSnapshot",
    "TableTxn",
    "Txn",
    "TxnSnapshot",
    "connect",
]
