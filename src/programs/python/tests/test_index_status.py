"""The status of indexes, and the progress of their builds."""

import pytest

import kvorum


def test_a_rebuild_can_be_inspected_and_cancelled(client):
    indexes = client.indexes
    client.put_json("row/good", {"a": 1, "b": 2})
    client.put("row/bad", "not JSON")
    assert indexes.status("rows") is None
    indexes.ensure("rows", "value", prefix="row/", on="$.a")
    status = indexes.status("rows")
    assert (status.active.phase, status.active.scanned_rows, status.building) == ("ready", 2, None)
    assert [letter.key for letter in indexes.dead_letters("rows")] == [b"row/bad"]
    assert indexes.names() == ["rows"]

    with pytest.raises(kvorum.InvalidError, match="halted"):
        indexes.ensure("rows", "value", prefix="row/", on="$.b", on_error="halt")
    assert indexes.status("rows").building.halted_at.key == b"row/bad"
    indexes.cancel_build("rows")
    status = indexes.status("rows")
    assert (status.active.version, status.building) == (1, None)


def test_a_build_reports_progress_and_continues_without_the_caller(client):
    def give_up(progress):
        raise TimeoutError(progress.version)

    def add_rows(txn):
        for number in range(1000):
            txn.put_json(("row", batch, number), {"a": number})

    # A build that ends before the first poll reports nothing, so the rows grow until there is a report.
    with pytest.raises(TimeoutError, match="1"):
        for batch in range(100):
            client.transact(add_rows)
            client.indexes.ensure(f"rows{batch}", "value", prefix=("row",), on="$.a", progress=give_up)
            client.indexes.delete(f"rows{batch}")
    client.indexes.ensure(f"rows{batch}", "value", prefix=("row",), on="$.a")
    active = client.indexes.status(f"rows{batch}").active
    assert (active.version, active.scanned_rows) == (1, 1000 * (batch + 1))
