"""Measures SQLite's FTS5. Reads the rows and the searches from input.json, and prints the results as JSON."""

import json
import sqlite3
import time
from pathlib import Path

rows, searches = json.loads(Path("input.json").read_bytes())
db = sqlite3.connect("fts5.db")


def used_bytes():
    pragmas = ["page_count", "freelist_count", "page_size"]
    pages, free, page_bytes = (db.execute(f"pragma {name}").fetchone()[0] for name in pragmas)
    return (pages - free) * page_bytes


def search_ms(text):
    began = time.perf_counter()
    db.execute("select rowid, bm25(words) from words(?) order by 2 limit 10", [text]).fetchall()
    return 1000 * (time.perf_counter() - began)


db.execute("pragma cache_size = -131072")
with db:
    db.execute("create table packages (key, title, body)")
    db.executemany("insert into packages values (?, ?, ?)", rows)
table_bytes, cpu_s = used_bytes(), time.process_time()
with db:
    db.execute("create virtual table words using fts5(title, body, content=packages)")
    db.execute("insert into words (words) values ('rebuild')")
results = {"build_cpu_s": time.process_time() - cpu_s, "size_bytes": used_bytes() - table_bytes}
# The first pass fills the cache.
results["search_ms"] = [search_ms(text) for text in 2 * searches][len(searches) :]
print(json.dumps(results))
