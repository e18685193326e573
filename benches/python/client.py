"""A client process of the section `overview`, for kvorum's package or for psycopg. Each caller is a thread.

It takes the arguments of `kvorum bench`, and prints its JSON. Before the load, it prints an empty line, and waits for the end of
its input, so that all processes begin together.
"""

import argparse
import json
import random
import sys
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

import kvorum
import psycopg

SCANNED_ROWS = 100

# An operation takes a key, the key that is half of all keys away, and a value.
Operation = Callable[[str, str, str], object]


def kvorum_operations(client: kvorum.Client) -> dict[str, Operation]:
    def rewrite(first: str, second: str, value: str) -> None:
        def body(txn: kvorum.Txn) -> None:
            txn.get_many([first, second])
            txn.put(first, value)
            txn.put(second, value)

        client.transact(body)

    return {
        "get": lambda key, _second, _value: client.get(key),
        "put": lambda key, _second, value: client.put(key, value),
        "rmw": rewrite,
        "scan": lambda key, _second, _value: list(client.scan("bench/", start=key, limit=SCANNED_ROWS)),
    }


def psycopg_operations(url: str) -> dict[str, Operation]:
    connection = psycopg.connect(url, autocommit=True, prepare_threshold=0)
    connection.isolation_level = psycopg.IsolationLevel.SERIALIZABLE

    def rewrite(first: str, second: str, value: str) -> None:
        while True:
            try:
                with connection.transaction():
                    connection.execute("SELECT value FROM kv WHERE key IN (%s, %s)", [first, second]).fetchall()
                    connection.execute("UPDATE kv SET value = %s WHERE key IN (%s, %s)", [value, first, second])
                return
            except (psycopg.errors.SerializationFailure, psycopg.errors.DeadlockDetected):
                continue

    get = "SELECT value FROM kv WHERE key = %s"
    put = "UPDATE kv SET value = %s WHERE key = %s"
    scan = "SELECT key, value FROM kv WHERE key >= %s ORDER BY key LIMIT %s"
    return {
        "get": lambda key, _second, _value: connection.execute(get, [key]).fetchone(),
        "put": lambda key, _second, value: connection.execute(put, [value, key]),
        "rmw": rewrite,
        "scan": lambda key, _second, _value: connection.execute(scan, [key, SCANNED_ROWS]).fetchall(),
    }


def call_until(operation: Operation, keys: int, value: str, end: float) -> list[float]:
    """Returns the latency of each operation, in seconds."""
    latencies = []
    while (began := time.perf_counter()) < end:
        number = random.randrange(keys)
        operation(f"bench/{number:012}", f"bench/{(number + keys // 2) % keys:012}", value)
        latencies.append(time.perf_counter() - began)
    return latencies


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("library", choices=["kvorum", "psycopg"])
    parser.add_argument("load")
    parser.add_argument("--endpoints", required=True)
    for name in "--clients", "--keys", "--value-bytes", "--seconds":
        parser.add_argument(name, type=int, required=True)
    args = parser.parse_args()

    if args.library == "kvorum":
        callers = [kvorum_operations(kvorum.connect(args.endpoints))[args.load]] * args.clients
    else:
        callers = [psycopg_operations(args.endpoints)[args.load] for _ in range(args.clients)]
    print(flush=True)
    sys.stdin.read()

    began, cpu_before = time.perf_counter(), time.process_time()
    with ThreadPoolExecutor(args.clients) as threads:
        value, end = "x" * args.value_bytes, began + args.seconds
        running = [threads.submit(call_until, caller, args.keys, value, end) for caller in callers]
    took, cpu = time.perf_counter() - began, time.process_time() - cpu_before

    latencies = sorted(latency for caller in running for latency in caller.result())
    percentiles = {f"p{percent}_us": round(latencies[len(latencies) * percent // 100] * 1e6) for percent in (50, 99)}
    report = {"ops": len(latencies), "ops_per_s": len(latencies) / took, "errors": 0, "cpu_us": round(cpu * 1e6)}
    print(json.dumps(report | percentiles))


if __name__ == "__main__":
    main()
