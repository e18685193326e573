#!/usr/bin/env bash
# In etcd 3.4.23 (Debian 12's package etcd-server), a requested progress notification overtakes the events of a watch.
#
# A notification promises that the watcher has received all events up to its revision. This script writes three keys, watches
# them from the first revision, and requests a notification. It arrives first, with the revision 4. The events of the revisions
# 2, 3 and 4 follow. A client that resumes after the revision of the notification loses them. Later releases have a fix:
# https://github.com/etcd-io/etcd/issues/15220
#
# This script needs Debian 12's package lists, Python with the module venv, and PyPI. The exit code is 1 if the behaviour has changed.
set -euo pipefail

work=$(mktemp -d)
server=
trap '[ -z "$server" ] || { kill "$server"; wait "$server"; } 2>/dev/null || true; rm -rf "$work"' EXIT
cd "$work"
apt-get download --quiet=2 'etcd-server=3.4.23-*' 2>/dev/null
dpkg --extract etcd-server_*.deb etcd
python3 -m venv venv
venv/bin/pip install --quiet --disable-pip-version-check etcd3==0.12.0 protobuf==3.20.3 grpcio==1.66.2

# These addresses are Unix sockets in the current directory.
etcd/usr/bin/etcd --data-dir data --listen-client-urls unix://client:1 --advertise-client-urls unix://client:1 \
  --listen-peer-urls unix://peer:1 >etcd.log 2>&1 &
server=$!

venv/bin/python - <<'END'
import itertools
import sys
import time

import grpc
from etcd3 import etcdrpc as rpc

# A WatchRequest with an empty progress_request, which is field 3. The client's definitions are older than this field.
PROGRESS_REQUEST = bytes([3 << 3 | 2, 0])
OBSERVED = ["created", "progress at 4", "events at [2, 3, 4]"]


def describe(response):
    if response.created:
        return "created"
    if response.events:
        return f"events at {[event.kv.mod_revision for event in response.events]}"
    return f"progress at {response.header.revision}"


def requests():
    create = rpc.WatchCreateRequest(key=b"a", range_end=b"z", start_revision=1)
    yield rpc.WatchRequest(create_request=create).SerializeToString()
    yield PROGRESS_REQUEST
    time.sleep(2)


channel = grpc.insecure_channel("unix:client:1", [("grpc.default_authority", "localhost")])
for key in [b"a", b"b", b"c"]:
    rpc.KVStub(channel).Put(rpc.PutRequest(key=key, value=b"1"), timeout=30, wait_for_ready=True)
watch = channel.stream_stream("/etcdserverpb.Watch/Watch", response_deserializer=rpc.WatchResponse.FromString)

# etcd sends old events every 100 ms, so they can come first by chance.
for _ in range(5):
    responses = [describe(response) for response in itertools.islice(watch(requests(), timeout=30), 3)]
    print(", ".join(responses))
    if responses == OBSERVED:
        sys.exit(0)
sys.exit(1)
END
