"""Keys that expire, and queues."""

from datetime import datetime, timedelta, timezone

import pytest

import kvorum

LATER = datetime(2090, 1, 2, 3, 4, 5, 6000, timezone.utc)


def test_an_expired_key_is_deleted_in_the_changelog(client):
    events = client.subscribe("k", since=client.put("k", "v", ttl_s=0.01))
    [change] = next(event for event in events if event.changes).changes
    assert (change.key, change.value, change.is_expiry) == (b"k", None, True)
    assert client.get("k") is None


def test_a_lock_and_a_rate_limiter_need_one_call(client):
    past = datetime(2026, 1, 1, tzinfo=timezone.utc)
    client.put("lock", "other", expiry=past)
    assert client.compare_and_swap("lock", None, "me", expiry=LATER).value
    client.put("requests", "7", expiry=past)
    assert [client.add("requests", 1, expiry=LATER).value, client.add("requests", 1, ttl_s=1).value] == [1, 2]
    assert client.get("lock").expiry == client.get("requests").expiry == LATER


def test_additions_and_insertions_of_a_table_take_an_expiry(client):
    table = kvorum.Table("limits", str, int)

    def write(txn):
        txn.table(table).add("c", 1, expiry=LATER)
        txn.table(table).insert("d", 1, expiry=LATER)

    limits = client.table(table)
    limits.add("a", 1, expiry=LATER)
    limits.insert("b", 1, expiry=LATER)
    client.transact(write)
    assert [limits.get_record(key).record.expiry for key in "abcd"] == [LATER] * 4


def test_a_put_with_the_result_of_a_locking_read_keeps_the_lifetime(client):
    def rewrite(txn):
        old = txn.get_for_update("k")
        txn.put("k", "new", lease=old.lease, expiry=old.expiry)

    for lease, expiry in [(client.leases.grant(600).id, None), (None, LATER), (None, None)]:
        client.put("k", "old", lease=lease, expiry=expiry)
        client.transact(rewrite)
        record = client.get("k")
        assert (record.value, record.lease, record.expiry) == (b"new", lease, expiry)


def test_an_own_write_reports_its_time_to_live(client):
    def body(txn):
        txn.put_json("k", 1, ttl_s=60)
        return txn.get("k").expiry

    assert client.transact(body).value == timedelta(minutes=1)


@pytest.mark.parametrize(
    "options",
    [{"ttl_s": 0}, {"ttl_s": 1, "lease": 7}, {"expiry": LATER.replace(tzinfo=None)}, {"expiry": timedelta(-1)}],
)
def test_an_invalid_expiry_writes_nothing(client, options):
    with pytest.raises((ValueError, kvorum.InvalidError)):
        client.put("k", "v", **options)
    assert client.get("k") is None


def test_a_scan_skips_the_jobs_of_another_transaction(client):
    def take(txn):
        return [job.json() for job in txn.scan_skip_locked(("job",), limit=2)]

    for number in range(3):
        client.put_json(("job", number), number)
    assert client.transact(lambda txn: (take(txn), client.transact(take).value)).value == ([0, 1], [2])
