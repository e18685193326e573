"""Typed tables."""

import asyncio
import enum
from dataclasses import dataclass, make_dataclass, replace
from datetime import date, datetime, time, timedelta, timezone
from decimal import Decimal
from uuid import UUID, uuid4

import pydantic
import pytest

import kvorum
from kvorum import Table

NOON = datetime(2027, 1, 1, 12, tzinfo=timezone.utc)
ID = UUID(int=7)


class Colour(enum.Enum):
    RED = "red"


@dataclass
class Order:
    id: UUID
    total: Decimal
    placed: datetime


ORDER = Order(ID, Decimal("19.90"), NOON)
ORDERS = Table("orders", tuple[str, int], Order)
STOCK = Table("stock", str, int)


@pytest.mark.parametrize(
    ("annotation", "value", "stored"),
    [
        (Decimal, Decimal("19.90"), "19.90"),
        (Decimal, Decimal("0.1"), "0.1"),
        (Decimal, Decimal("12345678901234567890.123456789"), "12345678901234567890.123456789"),
        (float, 0.1, "0.1"),
        (int, 89490200001234567890, "89490200001234567890"),
        (datetime, NOON.astimezone(timezone(timedelta(hours=2))), '"2027-01-01T12:00:00.000000Z"'),
        (datetime, NOON.replace(tzinfo=None), '"2027-01-01T12:00:00.000000"'),
        (date, NOON.date(), '"2027-01-01"'),
        (time, NOON.time(), '"12:00:00"'),
        (timedelta, timedelta(hours=1), '"PT1H"'),
        (UUID | None, ID, f'"{ID}"'),
        (UUID | None, None, "null"),
        (Colour, Colour.RED, '"red"'),
        (set[str], {"a"}, '["a"]'),
        (dict[UUID, tuple[int, Decimal]], {ID: (1, Decimal("2.50"))}, f'{{"{ID}":[1,2.50]}}'),
        (pydantic.SecretStr, pydantic.SecretStr("hush"), '"hush"'),
        (list[Order], [ORDER], f'[{{"id":"{ID}","total":19.90,"placed":"2027-01-01T12:00:00.000000Z"}}]'),
    ],
)
def test_dataclasses_and_models_store_the_same_json(annotation, value, stored):
    model = pydantic.create_model("Row", __config__={"strict": True}, x=(annotation, pydantic.Field(alias="y")))
    for row in [make_dataclass("Row", [("x", annotation)])(value), model(y=value)]:
        table = Table("rows", int, type(row))
        text = table.encode_value(row)
        decoded = table.decode_value(b"", text.encode())
        assert (decoded, type(decoded.x)) == (row, type(value))
        assert text == table.encode_value(decoded) == f'{{"x":{stored}}}'


@pytest.mark.parametrize("key", ["a", b"\xff", -1, 1.5, True, ID, NOON, NOON.date(), Colour.RED])
def test_keys_keep_their_types(key):
    for table, wanted in [(Table("t", type(key), int), key), (Table("t", tuple[int, type(key)], int), (1, key))]:
        assert table.decode_key(kvorum.tuples.pack(table.key(wanted))) == wanted


def test_other_types_are_rejected(client):
    orders = client.table(ORDERS)
    for key in ["ada", ("ada",), ("ada", "1"), ("ada", True), ("ada", 1, 2)]:
        with pytest.raises(TypeError, match="orders"):
            orders.put(key, ORDER)
    for value in [None, {}, replace(ORDER, placed="soon"), replace(ORDER, total=Decimal("NaN"))]:
        with pytest.raises(ValueError, match="orders"):
            orders.put(("ada", 1), value)
    assert orders.count() == 0

    good = ORDERS.encode_value(ORDER)
    for key, value in [(("a", 1), "{}"), (("b", 1), b"\xff"), (("c", "1"), good), (("d", 1, 2), good)]:
        client.put(("orders", *key), value)
        with pytest.raises(kvorum.CorruptError, match=f"'{key[0]}'"):
            orders.scan(key[:1]).all()


def test_prefixes_and_ranges_select_whole_elements(client):
    orders, keys = client.table(ORDERS), [("ada", 9), ("ada", 10), ("ada\0m", 1), ("adam", 1)]
    assert [bool(orders.insert(key, ORDER)) for key in [*keys, keys[0]]] == [True] * 4 + [False]
    client.put("other/1", "")
    assert orders.scan(("ada",), reverse=True).all() == [(keys[1], ORDER), (keys[0], ORDER)]
    assert [key for key, _ in orders.scan(start=("ada", 10), end=("adam",))] == keys[1:3]
    assert orders.delete_prefix(("ada",)).value == 2
    assert orders.get_many(keys) == [None, None, ORDER, ORDER]
    assert client.transact(lambda txn: txn.table(ORDERS).delete_prefix(())).value == 2
    assert (client.delete_prefix("other/").value, client.count()) == (1, 0)


def test_transactions_have_typed_rows(aio_client):
    async def buy(txn):
        left = await txn.table(STOCK).get_for_update("lamp")
        assert await txn.table(ORDERS).insert(("ada", left), ORDER)
        txn.table(STOCK).put("lamp", left - 1)
        return await txn.table(ORDERS).scan().all()

    async def main():
        stock = aio_client.table(STOCK)
        await asyncio.gather(*(stock.update("lamp", lambda left: (left or 0) + 1) for _ in range(5)))
        assert (await aio_client.transact(buy)).value == [(("ada", 5), ORDER)]
        found = await stock.get_record("lamp")
        assert (found.value, found.record.version) == (4, 6)

    asyncio.run(main())


def test_queries_compare_times_and_decimals_by_value(client):
    orders = client.table(ORDERS)
    later = (NOON + timedelta(microseconds=1)).astimezone(timezone(timedelta(hours=-8)))
    second = Order(UUID(int=8), Decimal("100.000000000000000001"), later)
    orders.put(("ada", 1), ORDER)
    orders.put(("ada", 2), second)
    for field in ["id", "total", "placed"]:
        client.indexes.ensure(field, "value", prefix=ORDERS.prefix, on=f"$.{field}")
        for operator, operand in [(">", ORDER), ("=", second)]:
            query = orders.query(field, f"{field} {operator} ?", getattr(operand, field))
            assert [(item.key, item.value) for item in query] == [(("ada", 2), second)]
            assert query.page().items == query.all()


def test_tables_have_lookups_searches_expiries_and_queues(client):
    class Job(pydantic.BaseModel):
        id: UUID
        title: str

    table = Table("jobs", int, Job)
    jobs, first, second = client.table(table), Job(id=ID, title="paint walls"), Job(id=UUID(int=8), title="sweep")
    client.indexes.ensure("ids", "unique", prefix=table.prefix, on="$.id")
    client.indexes.ensure("titles", "text", prefix=table.prefix, on="$.title")
    jobs.put(1, first, ttl_s=3600)
    jobs.put(2, second)
    expiry = jobs.get_record(1).record.expiry
    jobs.update(1, lambda job: job)
    assert expiry is not None and jobs.get_record(1).record.expiry == expiry

    assert jobs.lookup("ids", ID) == client.transact(lambda txn: txn.table(table).lookup("ids", ID)).value == (1, first)
    page = jobs.query("titles", search="paint", highlight_words=5).page()
    [hit] = page.items
    assert (page.total_hits, hit.value, hit.highlights) == (1, first, {"title": "<mark>paint</mark> walls"})

    def take(txn):
        return txn.table(table).scan_skip_locked()

    assert client.transact(lambda txn: take(txn) + client.transact(take).value).value == [(1, first), (2, second)]


def test_an_update_keeps_the_fields_that_its_type_lacks(client):
    line = make_dataclass("Line", [("n", int)])
    user = make_dataclass("User", [("name", str), ("home", line), ("lines", list[line])])
    users = Table("users", int, user)
    stored = '{"name":"a","banned":true,"debt":19.90,"home":{"n":1,"x":2},"lines":[{"n":3,"y":4}]}'

    def update(**changes):
        client.put(users.key(1), stored)
        client.table(users).update(1, lambda old: replace(old, **changes))
        return client.get(users.key(1)).value.decode()

    assert update(name="b") == '{"name":"b","home":{"n":1,"x":2},"lines":[{"n":3,"y":4}],"banned":true,"debt":19.90}'
    assert '"home":{"n":7,"x":2}' in update(home=line(7))
    assert '[{"n":3,"y":4},{"n":5}]' in update(lines=[line(3), line(5)])
    with pytest.raises(kvorum.InvalidError, match=r"\$\.lines"):
        update(lines=[line(9)])
    assert client.get(users.key(1)).value.decode() == stored


def test_an_index_on_a_tuple_covers_only_whole_elements(client):
    for key in [("t", b"\x01", 1), ("t", b"\x01\x00", 2)]:
        client.put(key, '{"mail": "a"}')
    client.indexes.ensure("mails", "unique", prefix=("t", b"\x01"), on=["$.mail"])
    client.put(("t", b"\x01\x00", 3), '{"mail": "a"}')
    assert [kvorum.tuples.unpack(item.key) for item in client.query("mails")] == [("t", b"\x01", 1)]


def test_an_update_loses_nothing_through_conversions_or_validators(client):
    class Line(pydantic.BaseModel):
        id: UUID = pydantic.Field(default_factory=uuid4)

    class User(pydantic.BaseModel):
        name: str
        debt: float = 0
        etag: str = ""
        lines: list[Line] = []

        @pydantic.model_validator(mode="after")
        def stamp(self):
            self.etag = str(uuid4())
            return self

    users = Table("users", int, User)

    def rename(stored):
        client.put(users.key(1), stored)
        client.table(users).update(1, lambda old: old.model_copy(update={"name": "b"}))
        return client.get(users.key(1)).value.decode()

    renamed = rename('{"name":"a","debt":0.50000000000000000001,"etag":"old","banned":true}')
    assert '"name":"b","debt":0.50000000000000000001' in renamed
    assert '"banned":true' in renamed
    assert '"old"' not in renamed
    with pytest.raises(kvorum.InvalidError, match=r"\$\.lines"):
        rename('{"name":"a","lines":[{"gift":true}]}')


def test_tables_under_prefixes_are_separate(client: kvorum.Client, aio_client: kvorum.aio.Client) -> None:
    first, second = STOCK.under(("tenants", 1)), STOCK.under((2,)).under(("tenants",))
    for count, table in enumerate([STOCK, first, second]):
        client.table(table).put("lamp", count)
    assert client.get_json(("tenants", 2, "stock", "lamp")) == 2
    assert client.table(first).scan().all() == [("lamp", 1)]
    client.indexes.ensure("counts", "unique", prefix=second.prefix, on="count=$")
    assert client.table(second).lookup("counts", 2) == ("lamp", 2)

    async def clear(txn: kvorum.aio.Txn) -> None:
        txn.table(first).delete_range()

    asyncio.run(aio_client.transact(clear))
    assert [client.table(table).get("lamp") for table in [STOCK, first, second]] == [0, None, 2]
    with pytest.raises(kvorum.CorruptError, match=r"under \('tenants', 1\)"):
        first.decode_key(kvorum.tuples.pack(second.key("lamp")))
    for prefix in ["tenants", (object(),)]:
        with pytest.raises(TypeError):
            STOCK.under(prefix)
