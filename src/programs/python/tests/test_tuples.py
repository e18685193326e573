"""Tuple keys, with the test vectors of the Rust implementation."""

import math
import re
from pathlib import Path
from uuid import UUID

import pytest

import kvorum
from kvorum.tuples import Float32, pack, unpack

VECTORS = Path(__file__).parents[3] / "base/types/src/tuple/vectors.txt"
NAMES = {"null": None, "true": True, "false": False, "inf": math.inf, "Float32": Float32, "UUID": UUID}


@pytest.mark.parametrize("line", VECTORS.read_text("utf-8").splitlines())
def test_vector(line):
    packed, text = line.split(" ", 1)
    text = re.sub(r"(?<!\()\)", ",)", text)
    text = re.sub(r"[0-9a-f]{8}-[0-9a-f-]{27}", r"UUID('\g<0>')", text)
    elements = eval(re.sub(r"(-?\d+\.\d+)f32", r"Float32(\1)", text), NAMES)
    assert pack(elements).hex() == packed
    assert unpack(bytes.fromhex(packed)) == elements
    assert pack(unpack(bytes.fromhex(packed))).hex() == packed


def test_both_of_foundationdbs_forms_of_the_largest_u64_are_read():
    for number, written, other in [
        (2**64 - 1, "1c" + "ff" * 8, "1d08" + "ff" * 8),
        (1 - 2**64, "0c" + "00" * 8, "0bf7" + "00" * 8),
    ]:
        assert pack((number,)).hex() == written
        assert unpack(bytes.fromhex(written + other)) == (number, number)


def test_limits():
    deep = wide = ()
    for _ in range(1000):
        deep = (deep,)
    for _ in range(30):
        wide = (wide, wide, "x" * 1000)
    for elements, error in [(deep, ValueError), (wide, ValueError), ((2**127,), OverflowError), (([],), TypeError)]:
        with pytest.raises(error):
            pack(elements)
    with pytest.raises(kvorum.InvalidError):
        unpack(b"plain")


def test_a_prefix_selects_whole_elements_in_order(client):
    inside = [("a",), ("a", None), ("a", (1,)), ("a", 1), ("a", 9), ("a", 10)]
    for key in [("a\0b",), ("ab", 1), *inside]:
        client.put(key, "")
    assert [unpack(record.key) for record in client.scan(("a",))] == inside
    assert client.count(("a",), start=("a", 9), end=("b",)) == 2
    assert client.count(("a",), start=("b",)) == 0
