"""Freezes the only node, whose process id is the argument, and checks that waits still end at their timeouts."""

import os
import signal
import sys

import kvorum
import pytest

node = int(sys.argv[1])
# Without their own timeouts, the calls would wait longer than the alarm.
client = kvorum.connect().with_deadline(300)
seen = client.put("k", "1")
events = client.subscribe("k")
os.kill(node, signal.SIGSTOP)
signal.alarm(60)
try:
    with pytest.raises(TimeoutError):
        client.wait_for_change("k", seen, timeout_s=0.5)
    with pytest.raises(TimeoutError):
        while events.next(timeout_s=1):
            pass
finally:
    os.kill(node, signal.SIGCONT)
client.put("k", "2")
assert next(event.changes for event in events if event.changes) == [kvorum.Change(b"k", b"2", None)]
