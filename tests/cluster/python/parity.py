"""Python's part of parity.rs. Rust and the command line have already written their rows."""

import math
from datetime import datetime
from decimal import Decimal
from pathlib import Path
from uuid import UUID

import pytest

import kvorum
from kvorum.tuples import Float32, pack, unpack

NAMES = {"Decimal": Decimal, "Float32": Float32, "UUID": UUID, "datetime": datetime}


def cases(kind):
    rows = (line.split("\t") for line in Path(__file__).with_suffix(".tsv").read_text("utf-8").splitlines())
    return [(eval(row[2], NAMES), row[3]) for row in rows if row[0] == kind]


def check_values(client):
    for number, (value, _) in enumerate(cases("value")):
        client.put_json(("values", number, "python"), {"v": value})
    for number, (value, text) in enumerate(cases("value")):
        expected = text.strip('"') if isinstance(value, (UUID, datetime)) else value
        keys = [pack(("values", number, writer)) for writer in ["cli", "python", "rust"]]
        items = client.query("values", "v = ?", value).all()
        assert [item.key for item in items] == keys, (value, items)
        for result in [client.get_json(keys[1])["v"], *(item.fields["v"] for item in items)]:
            assert result == expected and isinstance(result, bool) == isinstance(value, bool), (value, result)
        assert client.query("values", "v in ?", [items[0].fields["v"]]).all() == items, value
        assert client.query("values", "v = ?", value, with_rows=True).all()[1].json() == {"v": expected}
        if value is not None:
            assert client.lookup("values", value, "cli").key == keys[0], value
            with pytest.raises(kvorum.DuplicateError) as duplicate:
                client.put_json(("values", -1, "rust"), {"v": value})
            assert list(duplicate.value.value) == [expected, "rust"], value
    for invalid in [math.nan, math.inf, Decimal("NaN"), b"1"]:
        with pytest.raises((TypeError, ValueError)):
            client.query("values", "v = ?", invalid)
        with pytest.raises((TypeError, ValueError)):
            client.put_json("invalid", invalid)


def check_keys(client):
    keys = [(key, bytes.fromhex(stored)) for key, stored in cases("key")]
    for key, stored in keys:
        assert client.add(key, 1).value == 3 and unpack(stored) == key, key
        expected = [packed for other, packed in keys if pack(other[: len(key)]) == stored]
        assert [record.key for record in client.scan(key)] == expected, key
        assert client.count(key) == len(expected), key


if __name__ == "__main__":
    check_values(kvorum.connect())
    check_keys(kvorum.connect())
