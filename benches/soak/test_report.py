"""The verdict must reject every kind of leak and stall. `scripts/check` runs these tests."""

import unittest
from xml.etree import ElementTree

import report


def healthy_run():
    """Resources rise for 20 minutes, and then follow a sawtooth."""
    samples = [
        {
            "at_s": at_s,
            "nodes": [dict.fromkeys(report.PLOTTED, min(at_s, 1200) + at_s % 600) for _ in range(3)],
            "objects": {"sagas": 300},
            "done": {"keys": 200, "sink": 20},
            "failed": {},
            "p99_ms": {"keys": 2},
        }
        for at_s in range(20, 3601, 20)
    ]
    return {"duration_s": 3600, "ops_per_s": {"keys": 10, "sink": 1}, "aborted": None, "kills": [], "samples": samples}


def failed(run):
    return [failure.split(":")[0] for failure in report.failures(run)]


class Verdict(unittest.TestCase):
    def test_a_healthy_run_passes_and_can_be_plotted(self):
        self.assertEqual(failed(healthy_run()), [])
        ElementTree.fromstring(report.plot(healthy_run()))

    def test_the_killed_nodes_do_not_hide_a_leak_of_the_survivor(self):
        for field, title in report.JUDGED.items():
            run = healthy_run()
            for sample in run["samples"]:
                sample["nodes"][report.SURVIVOR][field] += sample["at_s"] / 5
            self.assertEqual(failed(run), [f"{title} (node 1)"])

    def test_objects_and_files_that_are_never_deleted_fail(self):
        run = healthy_run()
        for sample in run["samples"]:
            sample["objects"]["sagas"] = sample["nodes"][2]["disk_mib"] = sample["at_s"]
        self.assertEqual(failed(run), ["Disk, MiB (all nodes)", "Stored sagas"])

    def test_a_stall_of_three_minutes_fails_at_any_time(self):
        for first in range(0, 172, 3):
            run = healthy_run()
            for sample in run["samples"][first : first + 9]:
                del sample["done"]["sink"]
            self.assertEqual(failed(run), ["sink"])

    def test_frequent_errors_fail(self):
        run = healthy_run()
        for sample in run["samples"]:
            sample["done"]["keys"], sample["failed"]["keys"] = 197, 3
        self.assertEqual(failed(run), ["keys"])

    def test_a_run_that_ends_early_fails(self):
        self.assertEqual(failed({**healthy_run(), "samples": []}), ["keys", "sink"])
        self.assertEqual(failed({**healthy_run(), "aborted": "a node has exited"}), ["a node has exited"])
