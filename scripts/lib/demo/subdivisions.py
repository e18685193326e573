#!/usr/bin/env python3
"""Computes the expected results of the demo's query indexes from the files of iso-codes, without kvorum.

usage: scripts/lib/demo/subdivisions.py listing|counts|types FILE

  listing   all subdivisions by country, type and code, with their names
  counts    the number of subdivisions by country
  types     the number of subdivisions by country and type

FILE is iso_3166-2.json. The output has one JSON array per line, sorted by the bytes of the strings.
"""

import collections
import json
import sys

if len(sys.argv) != 3 or sys.argv[1] not in ("listing", "counts", "types"):
    sys.exit(__doc__)

with open(sys.argv[2], encoding="utf-8") as file:
    subdivisions = json.load(file)["3166-2"]

rows = [(one["code"].split("-")[0], one["type"], one["code"], one["name"]) for one in subdivisions]
if sys.argv[1] == "counts":
    rows = collections.Counter(row[0] for row in rows).items()
elif sys.argv[1] == "types":
    rows = [(*key, count) for key, count in collections.Counter(row[:2] for row in rows).items()]

for row in sorted(rows, key=lambda row: [str(field).encode() for field in row[:3]]):
    print(json.dumps(list(row), ensure_ascii=False, separators=(",", ":")))
