"""A saga worker that "sends" confirmations to customers, by appending lines to a file.

After SIGTERM or Ctrl-C, it finishes its tasks and exits.
"""

import argparse
import json
import os
import signal
import sys
import threading

import kvorum

parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("--queue", required=True)
parser.add_argument("--file", required=True)
parser.add_argument("--stop-on-stdin-eof", action="store_true", help="stop when the parent process ends")
parser.add_argument("endpoints", nargs="+", metavar="HOST:PORT")
args = parser.parse_args()

worker = kvorum.connect(args.endpoints, deadline_s=60).sagas.worker(args.queue)


@worker.activity("confirmation")
def confirm(task: kvorum.Task) -> None:
    """As with real mail, this may happen more than once. Lines with the same key are repetitions."""
    try:
        customer = task.input_json()["customer"]
    except (ValueError, KeyError) as error:
        raise kvorum.StepFailure(f"the input has no customer: {error}", final=True, did_nothing=True) from error
    line = json.dumps({"trip": task.saga_id, "key": task.idempotency_key, "to": customer, "by": "python"}) + "\n"
    # A single write, so that the lines of several workers don't mix.
    with open(args.file, "ab", buffering=0) as file:
        file.write(line.encode())
        os.fsync(file)


def stop_on_eof() -> None:
    while os.read(sys.stdin.fileno(), 4096):
        pass
    worker.stop()


for number in (signal.SIGTERM, signal.SIGINT):
    signal.signal(number, lambda *_: worker.stop())
if args.stop_on_stdin_eof:
    threading.Thread(target=stop_on_eof, daemon=True).start()
worker.run()
