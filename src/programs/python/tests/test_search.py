"""Full-text searches, and their comparison with SQLite's FTS5."""

import random
import sqlite3

import pytest

import kvorum

WORDS = [f"w{number}" for number in range(60)] + ["Java™", "runtime\u200e", "Crème", "€5"]
# Each search with its equivalent in FTS5.
SEARCHES = [
    ("{0}", '"{0}"'),
    ("{0} {1}", '"{0}" "{1}"'),
    ("{0}* {1}", '"{0}"* "{1}"'),
    ('"{0} {1}"', '"{0} {1}"'),
    ('"{0} {1}*"', '"{0} {1}"*'),
    ("{0} -{1}", '"{0}" NOT "{1}"'),
    ("java runtime", "java runtime"),
]


def words(rng, count):
    return rng.choices(WORDS, [1 / min(rank + 1, 30) for rank in range(len(WORDS))], k=count)


def change_rows(client, db, rng, count):
    def row():
        title, body = (" ".join(words(rng, rng.randint(1, most))) for most in (5, 40))
        return {"title": title, "body": body, "n": rng.randrange(4)}

    rows = {rng.randrange(600): row() if rng.random() < 0.8 else None for _ in range(count)}

    def write(txn):
        for number, value in rows.items():
            if value:
                txn.put_json(f"doc/{number}", value)
            else:
                txn.delete(f"doc/{number}")

    client.transact(write)
    for number, value in rows.items():
        db.execute("delete from docs where rowid = ?", [number])
        if value:
            db.execute("insert into docs (rowid, title, body, n) values (?, ?, ?, ?)", [number, *value.values()])


def test_the_best_ten_hits_equal_those_of_fts5(client):
    rng, db, full_pages = random.Random(1), sqlite3.connect(":memory:"), 0
    db.execute("create virtual table docs using fts5(title, body, n unindexed)")
    change_rows(client, db, rng, 600)
    client.indexes.ensure("docs", "text", prefix="doc/", on=["$.title", "$.body"], covering="$.n")
    for _ in range(15):
        change_rows(client, db, rng, rng.choice([1, 20, 200]))
        for own, other in SEARCHES:
            chosen, weight, lowest = words(rng, 2), rng.choice([0, 0.5, 1, 10]), rng.randrange(2)
            sql = "select rowid, -bm25(docs, ?) from docs(?) where n >= ? order by 2 desc"
            expected = dict(db.execute(sql, [weight, other.format(*chosen), lowest]))
            search = own.format(*chosen)
            page = client.query("docs", "n >= ?", lowest, search=search, weights={"title": weight}, page_size=10).page()
            scores = pytest.approx([item.score for item in page.items], rel=1e-9, abs=0)
            assert page.total_hits == len(expected), search
            assert list(expected.values())[:10] == scores, search
            assert [expected[int(item.key.removeprefix(b"doc/"))] for item in page.items] == scores, search
            full_pages += len(expected) > 10
    assert full_pages > 50
    db.close()


def test_stems_are_found_and_highlighted(client):
    client.indexes.ensure("notes", "text", prefix="note/", on=["$.text", "$.tags[*]"], stemming="english")
    client.put_json("note/1", {"text": "Running <fast>", "tags": ["sport", "shoes"]})
    [hit] = client.query("notes", search="runs shoe", highlight_words=10)
    assert hit.highlights == {"text": "<mark>Running</mark> &lt;fast&gt;", "tags": "<mark>shoes</mark>"}
    with pytest.raises(kvorum.InvalidError, match="text, tags"):
        client.query("notes", search="runs", weights={"title": 2}).page()


def test_a_row_without_words_matches_an_exclusion(client):
    client.put_json("note/1", {"text": "???"})
    client.indexes.ensure("notes", "text", prefix="note/", on="$.text")
    assert [item.key for item in client.query("notes", search="-red")] == [b"note/1"]
