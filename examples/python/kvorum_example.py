"""Puts, gets and scans keys, and commits a transaction over two shards. This program uses only the proto files.

Usage: kvorum_example.py HOST:PORT
"""
import os
import random
import sys
import tempfile
import time

import grpc
from grpc_tools import protoc

# Generate the stubs into a temporary directory. Your own program should generate them once, when it is built.
PROTO = os.path.join(os.path.dirname(os.path.abspath(__file__)), "..", "..", "proto")
stubs = tempfile.TemporaryDirectory()
FILES = [f"kvorum/v1/{name}.proto" for name in ("kv", "index_types", "saga_types", "workflow_types")]
if protoc.main(["", f"-I{PROTO}", f"--python_out={stubs.name}", f"--grpc_python_out={stubs.name}", *FILES]):
    sys.exit("can't generate the gRPC stubs")
sys.path.insert(0, stubs.name)
from kvorum.v1 import kv_pb2, kv_pb2_grpc  # noqa: E402

# In a cluster with several shards, these keys are in the first and in the last one.
SOURCE, TARGET = b"\x01python/stock", b"\xf1python/stock"


def error_kind(error):
    """Returns the kind of a kvorum error, which tells a program what to do next."""
    return dict(error.trailing_metadata() or ()).get("kvorum-error", "no kvorum error")


def move(kv):
    """Moves the value of SOURCE to TARGET in one transaction. Returns the commit timestamp."""
    for attempt in range(1, 21):
        # Request a start timestamp for the transaction, and read everything at this timestamp.
        start_ts = kv.Timestamp(kv_pb2.TimestampRequest(), timeout=10).ts
        records = kv.GetMany(kv_pb2.GetManyRequest(keys=[SOURCE, TARGET], at_ts=start_ts), timeout=10).records
        if not records[0].HasField("record") or records[1].HasField("record"):
            sys.exit(f"expected a value only at {SOURCE!r}")
        # Buffer the writes here. The commit contains the keys that were read and the writes. If its outcome
        # is unknown, it can be repeated safely with the same request id.
        request_id = kv_pb2.RequestId(seen_ts=start_ts, unique=os.urandom(16))
        commit = kv_pb2.CommitRequest(
            header=kv_pb2.Header(request_id=request_id),
            start_ts=start_ts,
            read_keys=[SOURCE, TARGET],
            writes=[
                kv_pb2.Write(delete=SOURCE),
                kv_pb2.Write(put=kv_pb2.PutStep(key=TARGET, value=records[0].record.value)),
            ],
        )
        try:
            return kv.Commit(commit, timeout=10).commit_ts
        except grpc.RpcError as error:
            # Another transaction changed or locked these keys, and this one had no effect. Start again after a moment.
            if error_kind(error) != "conflict":
                raise
            time.sleep(random.uniform(0, 0.005 * 2 ** min(attempt, 6)))
    sys.exit("20 attempts failed because of conflicts")


kv = kv_pb2_grpc.KvStub(grpc.insecure_channel(sys.argv[1] if len(sys.argv) > 1 else "127.0.0.1:7400"))
expected = {f"python/{n:03}".encode(): f"value {n}".encode() for n in range(100)}
try:
    for key, value in expected.items():
        kv.Put(kv_pb2.PutRequest(key=key, value=value), timeout=10)
    for key, value in expected.items():
        actual = kv.Get(kv_pb2.GetRequest(key=key), timeout=10).record.value
        if actual != value:
            sys.exit(f"{key!r} contains {actual!r}, expected {value!r}")
    pages = kv.Scan(kv_pb2.ScanRequest(prefix=b"python/"), timeout=30)
    scanned = {row.key: row.record.value for page in pages for row in page.rows}
    kv.Put(kv_pb2.PutRequest(key=SOURCE, value=b"7 pears"), timeout=10)
    kv.Delete(kv_pb2.DeleteRequest(key=TARGET), timeout=10)
    commit_ts = move(kv)
    # Before the commit timestamp, the value is at the source. At this timestamp, it is at the target.
    for at_ts, expected_values in ((commit_ts - 1, [b"7 pears", b""]), (commit_ts, [b"", b"7 pears"])):
        records = kv.GetMany(kv_pb2.GetManyRequest(keys=[SOURCE, TARGET], at_ts=at_ts), timeout=10).records
        if [record.record.value for record in records] != expected_values:
            sys.exit(f"unexpected values at timestamp {at_ts}: {records}")
except grpc.RpcError as error:
    sys.exit(f"{error.code().name} ({error_kind(error)}): {error.details()}")
if scanned != expected:
    sys.exit(f"the scan returned {len(scanned)} rows, which differ from the {len(expected)} rows written")
print(f"put, got and scanned {len(scanned)} rows")
print("moved a value between two shards in one transaction")
