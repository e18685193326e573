"""Keys, the changelog, indexes, leases, and wrong arguments."""

import inspect
import itertools
import pickle

import pytest

import kvorum
from kvorum import Change
from kvorum.tuples import pack


def test_keys(client):
    first = client.put("k", "é")
    second = client.put(b"k", bytearray(b"\xff"))
    assert client.get("k") == kvorum.Record(b"k", b"\xff", second, first, 2, None)
    assert client.get("k", at=first).text() == "é"
    assert [record and record.version for record in client.get_many(["none", "k"], at=first)] == [None, 1]
    assert not client.compare_and_swap("k", None, "new")
    assert client.compare_and_swap("k", b"\xff", "new")
    assert [client.delete("k").value, client.delete("k").value] == [True, False]
    assert [client.counter("n"), client.add("n", -3).value, client.counter("n")] == [0, -3, -3]
    with pytest.raises(kvorum.InvalidError, match="limit"):
        client.put("k" * 100_000, "")


def test_scans_span_several_batches(client):
    client.transact(lambda txn: [txn.put_json(("n", n), n) for n in range(700)])
    assert [record.json() for record in client.scan(("n",))] == list(range(700))
    assert [record.json() for record in client.scan(end=("n", 5), reverse=True, limit=2)] == [4, 3]


def next_change(events):
    return next(event for event in events if event.changes)


def test_the_changelog_continues_after_a_cursor(client):
    client.put("a/0", "old")
    events = client.subscribe("a/")
    committed = client.transact(lambda txn: [txn.put(key, "1") for key in ["a/1", "a/2", "b"]])
    client.delete("a/0")
    event = next_change(events)
    assert (event.ts, event.changes) == (committed.commit_ts, [Change(b"a/1", b"1"), Change(b"a/2", b"1")])
    assert next_change(client.subscribe("a/", since=event.cursor)).changes == [Change(b"a/0", None)]
    events.close()
    events.all()

    consumer = client.consumer("mail", "a/", since="scan")
    row = next_change(consumer)
    assert (row.kind, row.changes) == ("row", [Change(b"a/1", b"1")])
    consumer.acknowledge(row.cursor)
    assert next_change(client.consumer("mail", "a/")).changes == [Change(b"a/2", b"1")]
    with pytest.raises(kvorum.DeniedError):
        consumer.acknowledge(row.cursor)


def test_queries(client):
    team = 'blue" and score > 99'
    client.indexes.ensure("scores", "value", prefix=("player",), on=["$.team", "$.score"])
    client.indexes.ensure("teams", "count", prefix=("player",), on="$.team")
    client.indexes.ensure("mottos", "text", prefix=("player",), on="$.motto")
    for n in range(5):
        ts = client.put_json(("player", n), {"team": team, "score": n, "motto": f"Always number{n}"})
    query = client.query("scores", "team = ? and score >= ?", team, 2, order_by="-score", at_least=ts, page_size=2)
    assert [item.fields["score"] for item in query] == [4, 3, 2]
    assert [item.key for item in query.page(query.page().next_token).items] == [pack(("player", 2))]
    [group] = client.query("teams", group_by="team", aggregates=["count"], at_least=ts)
    assert (group.fields, group.aggregates) == ({"team": team}, {"count": 5})
    [found] = client.query("mottos", search="alw* number3", with_rows=True, at_least=ts)
    assert found.value == client.get(("player", 3)).value
    assert client.indexes.delete("mottos")


def test_lists_in_indexes_and_parameters(client):
    client.indexes.ensure("tags", "value", prefix="post/", on="$.tags[*] nocase", filter="draft != true")
    client.put_json("post/1", {"tags": ["T1", "t2"]})
    client.put_json("post/2", {"tags": ["t1"], "draft": True})
    ts = client.put_json("post/3", {"tags": []})
    [found] = client.query("tags", "tags in ?", {f"t{n}" for n in range(1000)}, at_least=ts)
    assert (found.key, found.fields) == (b"post/1", {"tags": ["T1", "t2"]})
    assert [item.key for item in client.query("tags", "tags in ? or not tags = ?", [], "T2")] == [b"post/3"]
    ts = client.put_json("post/4", {"tags": "t3"})
    assert len(client.query("tags", "tags = ?", "t1", at_least=ts).all()) == 1
    with pytest.raises(kvorum.InvalidError, match="post/4.*must be a list"):
        client.query("tags", "tags = ?", "t3").page()
    with pytest.warns(kvorum.IncompleteResultsWarning, match="post/4.*must be a list"):
        assert client.query("tags", "tags = ?", "t3", allow_incomplete=True).all() == []


def test_a_duplicate_is_rejected(client):
    client.indexes.ensure("emails", "unique", prefix="user/", on="$.email")
    client.put_json("user/1", {"email": "ada@example.com"})
    with pytest.raises(kvorum.DuplicateError, match="emails") as caught:
        client.transact(lambda txn: (txn.add("users", 1), txn.put_json("user/2", {"email": "ada@example.com"})))
    assert pickle.loads(pickle.dumps(caught.value)).other_key == b"user/1"
    assert client.count() == 1


def test_leases(client):
    lease = client.leases.grant(600)
    client.put("k", "v", lease=lease.id)
    assert client.get("k").lease == lease.id and client.leases.get(lease.id).ttl_s == 600
    assert client.leases.keep_alive(lease.id) and client.leases.revoke(lease.id)
    assert client.get("k") is None and not client.leases.keep_alive(lease.id)
    with pytest.raises(kvorum.Error, match=str(lease.id)):
        client.leases.hold(lease.id)


# A value of the right type for each required parameter that is not a string.
EXAMPLES = {"keys": [], "delta": 1, "deadline_s": 1, "ttl_s": 1, "body": print, "definition": {}, "kind": "value"}


def check_each_parameter(function):
    parameters = [p for p in inspect.signature(function).parameters.values() if p.kind != p.VAR_POSITIONAL]
    valid = {p.name: EXAMPLES.get(p.name, "x") for p in parameters if p.default is p.empty}
    for parameter, wrong in itertools.product(parameters, [object(), [object()], 1j]):
        with pytest.raises(TypeError):
            function(**valid | {parameter.name: wrong})
            pytest.fail(f"{function} accepted {parameter.name}={wrong}")


def check_each_method(instance):
    for name, method in inspect.getmembers(instance, inspect.ismethod):
        if not name.startswith("_"):
            check_each_parameter(method)


def test_wrong_types_raise_type_error(client):
    check_each_parameter(kvorum.connect)
    for instance in [
        client,
        client.indexes,
        client.leases,
        client.sagas,
        client.sagas.worker("q"),
        client.query("x"),
        client.consumer("x"),
    ]:
        check_each_method(instance)
    client.transact(check_each_method)
    for call in [lambda: client.put("k", 5), lambda: client.get_many("abc"), lambda: client.query("x", "a = ?", {})]:
        pytest.raises(TypeError, call)
    pytest.raises(OverflowError, lambda: client.add("k", 2**63))
    pytest.raises(ValueError, lambda: client.with_deadline(float("nan")))
    assert client.count() == 0


def test_each_write_returns_its_timestamp_and_is_visible_to_queries(client):
    client.indexes.ensure("numbers", "value", prefix="n", on="number=$")
    lease = client.leases.grant(600).id
    for write, expected in [
        (lambda: client.put("n", "1"), [1]),
        (lambda: client.add("n", 1).commit_ts, [2]),
        (lambda: client.compare_and_swap("n", "2", "3").commit_ts, [3]),
        (lambda: client.delete("n").commit_ts, []),
        (lambda: client.transact(lambda txn: txn.put("n", "4")).commit_ts, [4]),
        (lambda: client.delete_prefix("n").commit_ts, []),
        (lambda: client.put("n", "5", lease=lease), [5]),
        (lambda: client.leases.revoke(lease), []),
    ]:
        before, commit_ts, page = client.get("n"), write(), client.query("numbers").page()
        assert [item.fields["number"] for item in page.items] == expected
        assert client.get("n", at=commit_ts - 1) == before != client.get("n", at=commit_ts)


def test_lookups_and_duplicates_have_exact_values(client):
    iccid = 89490200001234567890
    client.indexes.ensure("cards", "unique", prefix="card/", on=["$.net nocase", "$.iccid"])

    def register(txn):
        assert txn.lookup("cards", "a", iccid) is None
        txn.put_json("card/1", {"net": "A", "iccid": iccid})
        return txn.lookup("cards", "a", iccid).key

    assert client.transact(register).value == client.lookup("cards", "A", iccid).key == b"card/1"
    assert client.lookup("cards", "A", iccid + 1) is None
    error = pytest.raises(kvorum.DuplicateError, client.put_json, "card/2", {"net": "a", "iccid": iccid}).value
    assert (error.index, error.value, error.other_key) == ("cards", ["a", iccid], b"card/1")
