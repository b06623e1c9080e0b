"""An index answers for the records as its collection loads them, whatever another program has stored."""

from dataclasses import dataclass, field
from datetime import UTC, date, datetime
from enum import Enum
from typing import Annotated
from uuid import UUID, uuid4

import pytest
from pydantic import AfterValidator, BaseModel, Field, SecretStr, StringConstraints, model_validator

from kvbus import IndexNotReady, InvalidValue, Overloaded, Unsupported
from kvbus.client.collection.loaded_fields import LoadedFields
from kvbus.client.sync import index as sync_index

pytestmark = pytest.mark.kvbus(mode="sim", nodes=1, keyspaces={"default": {"mode": "cp"}, "cache": {}})
OWNER, TIME = UUID(int=0xABCDEF), datetime(2026, 1, 1, tzinfo=UTC)
Lower = Annotated[str, StringConstraints(to_lower=True)]
DONE = '{"done": true}'
VALUE_BYTES = 10_240


class Ticket(BaseModel):
    status: str = "open"

    @model_validator(mode="before")
    @classmethod
    def migrate(cls, data):
        return {"status": "closed"} if isinstance(data, dict) and data.get("done") else data


class Stage(Enum):
    PAID = "paid"

    @classmethod
    def _missing_(cls, value):
        return cls.PAID if value == "settled" else None


@dataclass
class Settings:
    newsletter: bool = True


@dataclass
class User:
    email: Lower = ""
    login: Annotated[Lower, Field(validation_alias="userName")] = ""
    settings: Settings = field(default_factory=Settings)
    stage: Stage | None = None
    owner: UUID | None = None
    seen: datetime | None = None
    is_active: bool = False
    price: float = 0.0
    stock: dict[int, float] = field(default_factory=dict)


@dataclass
class Person:
    name: str
    folded: str = ""
    initial: str = field(init=False, default="")

    def __post_init__(self):
        self.folded, self.initial = self.name.casefold(), self.name[0]


class Login(BaseModel):
    email: Lower = ""
    password_hash: str = Field("", exclude=True)
    token: SecretStr | None = None
    amount: float = 0.0
    seen: datetime | None = None
    due: date = None
    session: UUID = Field(default_factory=uuid4)
    user: User | None = None
    fallback: User = Field(default_factory=lambda: User(price=2.5))


class Account(BaseModel, extra="forbid"):
    """Its validator converts the old fields only while the new one is missing."""

    cents: int
    note: str = ""
    pin: str = Field("", exclude=True)
    user: User | None = None

    @model_validator(mode="before")
    @classmethod
    def migrate(cls, data):
        if "cents" in data:
            return {name: value for name, value in data.items() if name in ("cents", "euros")}
        user = {"email": data["user"].split()[0]} if "user" in data else None
        return {"cents": 0, "note": data.get("memo", ""), "pin": data.get("code", ""), "user": user}


@pytest.fixture
def client(kvbus_cluster):
    return kvbus_cluster.client()


@pytest.fixture
def by_status(client):
    index = client.collection("r/", Ticket).index("status")
    index.create()
    return index


def keys(items):
    return [item.key for item in items]


@pytest.mark.parametrize(
    ("kind", "name", "stored", "loaded"),
    [
        (Ticket, "status", DONE, "closed"),
        (User, "settings.newsletter", "{}", True),
        (User, "email", '{"email": "Anna@example.com"}', "anna@example.com"),
        (User, "login", '{"userName": "Anna", "login": "bert"}', "anna"),
        (User, "stage", '{"stage": "settled"}', Stage.PAID),
        (User, "owner", f'{{"owner": "{str(OWNER).upper()}"}}', OWNER),
        (User, "seen", f'{{"seen": {TIME.timestamp():.0f}}}', TIME),
        (User, "is_active", '{"is_active": 1}', True),
        (User, "price", f'{{"price": {0.99:.17g}}}', 0.99),
        (User, "stock.7", f'{{"stock": {{"7": {0.99:.17g}}}}}', 0.99),
        (dict, "number:price", f'{{"price": {0.99:.17g}}}', 0.99),
        (Person, "folded", '{"name": "Anna"}', "anna"),
        (Person, "initial", '{"name": "Anna", "initial": "B"}', "A"),
    ],
)
def test_create_fails_until_a_record_that_loads_differently_is_rewritten(client, kind, name, stored, loaded):
    records = client.collection("r/", kind)
    client.put("r/old", stored)
    index, before = records.index(name), records.get("old")
    with pytest.raises(InvalidValue, match=r"key 'old': .* miss 1 record.*rewrite\(\)"):
        index.create()
    with pytest.raises(IndexNotReady):
        index.count()
    assert [index.rewrite(), index.rewrite()] == [1, 0]
    index.create()
    assert ([*index.items((loaded,))], index.count((loaded,)), [*index.misfits()]) == ([("old", before)], 1, [])


def test_refusal_counts_the_records_of_the_collection_and_names_the_field(client):
    client.put_many({f"r/{each}": '{"email": "A", "price": 1}' for each in range(3)})
    client.put_many({"r/foreign key": '{"email": "A"}', "r/invalid": '{"email": "A", "price": "?"}', "r/list": "[]"})
    with pytest.raises(InvalidValue, match=r"miss 3 records.* the field email "):
        client.collection("r/", User).index("price", "email").create()


@pytest.mark.parametrize(
    ("kind", "name", "stored", "values"),
    [
        (User, "email", '{"email": "A"}', """is stored as "A" but loads as 'a'"""),
        (User, "price", '{"price": 0.98999999999999999}', "is stored as 0.98999999999999999 but loads as 0.99"),
        (Ticket, "status", DONE, "is not stored but loads as 'closed'"),
    ],
)
def test_refusal_shows_the_value_that_rewrite_would_replace(client, kind, name, stored, values):
    client.put("r/old", stored)
    with pytest.raises(InvalidValue, match=f"the field {name} {values}.*replaces the stored value"):
        client.collection("r/", kind).index(name).create()


def test_create_of_an_existing_index_reads_no_records(client, by_status, monkeypatch):
    client.put("r/late", DONE)
    monkeypatch.setattr(client, "_next_page", lambda *_: pytest.fail("create has scanned the records"))
    by_status.create()
    assert [*by_status.misfits()] == ["late"]


def test_comparison_continues_after_an_outage(client, monkeypatch):
    def fail_once(*arguments):
        if (pages := pages_left.pop()) == "fails":
            raise Overloaded(pages)
        return next_page(*arguments)

    client.put_many({f"r/{each}": DONE for each in range(6)})
    pages_left, next_page = [*["works"] * 100, "fails", "works"], client._next_page
    monkeypatch.setattr(sync_index, "PAGE_KEYS", 2)
    monkeypatch.setattr(client, "_next_page", fail_once)
    with pytest.raises(InvalidValue, match="miss 6 records"):
        client.collection("r/", Ticket).index("status").create()
    assert "fails" not in pages_left


@pytest.mark.parametrize("invalid", [[], ["c"]], ids=["by columns", "by rows"])
def test_query_omits_a_record_that_contradicts_it_and_misfits_lists_it(client, by_status, invalid):
    client.put_many({"r/a": DONE, "r/b": "{}", "r/d": DONE, "r/e": "{}"})
    client.put_many({f"r/{each}": '{"status": "open", "x": "\\ud800"}' for each in invalid})
    assert keys(by_status.items(("open",), on_invalid="skip")) == ["b", "e"]
    assert keys(by_status.page(start="d", limit=2, on_invalid="skip").items) == ["b", "e"]
    assert keys(by_status.items(start="a", on_invalid="skip")) == ["a", "b", "d", "e"]
    assert ([*by_status.misfits()], [*by_status.misfits(limit=1)]) == (["a", "d"], ["a"])
    assert by_status.rewrite() == 2
    assert (keys(by_status.items(("closed",))), [*by_status.misfits()]) == (["a", "d"], [])


def test_range_omits_a_float_that_loads_as_its_end(client):
    (index := client.collection("r/").index("number:price")).create()
    client.put_many({"r/long": f'{{"price": {0.99:.17g}}}', "r/text": '{"price": "0.5"}'})
    assert (keys(index.items(end=0.99)), [*index.misfits()]) == (["text"], ["long"])


def test_rewrite_keeps_unknown_fields_and_the_ttl_and_leaves_other_records(client):
    client.put("r/old", '{"email": "A", "colour": "red"}', ttl_ms=60_000)
    rev = client.put("r/new", '{"email": "b"}').rev
    assert client.collection("r/", User).index("email").rewrite() == 1
    old = client.get("r/old", with_ttl=True)
    assert old.value == b'{"email": "a", "colour": "red"}'
    assert (0 < old.ttls_ms[0] <= 60_000, client.get("r/new").rev) == (True, rev)


@pytest.mark.parametrize("exact", [True, False])
@pytest.mark.parametrize(
    "others",
    [
        '"password_hash": "hash"',
        '"token": "hunter2"',
        '"amount": 12345678901234567891, "unknown": [0.10000000000000000001, 1E400]',
        '"seen": "2026-01-01T00:00:00.123456789Z"',
        '"email" : "Duplicate" ,\n"note":"\\u00e9 é \\"email\\": }", "inner": {"email": "A"}',
    ],
)
def test_rewrite_changes_no_byte_outside_the_fields_that_differ(client, others, exact):
    template = ' {%s, "\\u0065mail": "%s", "user": {"price": 1.50, "userName": "%s"} }\n'
    client.put("r/old", template % (others, "A", "B"))
    assert client.collection("r/", Login, exact=exact).index("email", "user.login", "user.price").rewrite() == 1
    assert client.get("r/old").value.decode() == template % (others, "a", "b")


@pytest.mark.parametrize(
    ("kind", "name", "stored", "rewritten"),
    [
        (Ticket, "status", DONE, '{"done": true,"status":"closed"}'),
        (User, "settings.newsletter", "{ }", '{ "settings":{"newsletter":true}}'),
        (Login, "fallback.price", "{}", '{"fallback":{"price":2.5}}'),
    ],
)
def test_rewrite_adds_a_missing_field_beside_the_stored_ones(client, kind, name, stored, rewritten):
    client.put("r/old", stored)
    assert client.collection("r/", kind).index(name).rewrite() == 1
    assert client.get("r/old").value.decode() == rewritten


def test_rewrite_adds_a_whole_missing_object_if_its_other_fields_would_change(client):
    client.put("r/old", '{"token": "hunter2"}')
    logins = client.collection("r/", Login)
    assert logins.index("fallback.email").rewrite() == 1
    assert (logins["old"].fallback, logins["old"].token) == (User(price=2.5), SecretStr("hunter2"))


def test_rewrite_stores_a_default_that_changes_at_each_load(client):
    client.put("r/old", "{}")
    logins = client.collection("r/", Login)
    assert logins.index("session").rewrite() == 1
    assert logins["old"] == logins["old"]


@pytest.mark.parametrize(
    ("name", "stored"),
    [
        ("cents", '{"memo": "x"}'),
        ("cents", '{"code": "1234"}'),
        ("cents", '{"euros": 0}'),
        ("user.email", '{"user": "anna (on leave)"}'),
    ],
    ids=["other field changes", "excluded field changes", "becomes invalid", "no object"],
)
def test_rewrite_leaves_a_record_that_would_load_as_another_value(client, name, stored):
    rev = client.put("r/old", stored).rev
    with pytest.raises(InvalidValue, match=f"key 'old': .*left 1 record unchanged.*the field {name} "):
        client.collection("r/", Account).index(name).rewrite()
    assert client.get("r/old").rev == rev


def test_rewrite_continues_past_the_records_that_it_cannot_write(client, monkeypatch):
    monkeypatch.setattr(sync_index, "_REWRITTEN_KEYS", 4)
    client.put_many({f"r/{each}": "{}" if each % 3 else '{"memo": "x"}' for each in range(12)})
    index = client.collection("r/", Account).index("cents")
    with pytest.raises(InvalidValue, match=r"key '[0369]': .*rewrote 8 records and left 4 records unchanged"):
        index.rewrite()
    assert [b"cents" in client.get(f"r/{each}").value for each in range(12)] == [False, True, True] * 4


def test_rewrite_continues_past_a_record_that_would_become_too_large(client):
    client.put_many({"r/a": DONE, "r/full": DONE.ljust(VALUE_BYTES), "r/z": DONE})
    with pytest.raises(InvalidValue, match=r"key 'full': .*rewrote 2 records and left 1 record unchanged"):
        client.collection("r/", Ticket).index("status").rewrite()


@pytest.mark.parametrize("is_after_the_read", [False, True])
def test_rewrite_loses_no_concurrent_write(kvbus_cluster, client, monkeypatch, is_after_the_read):
    def interfere(*arguments):
        if not interfered:
            interfered.append(other.put_many({"r/changed": '{"email": "B"}', "r/corrected": '{"email": "c"}'}))
            other.delete("r/deleted")
        return original(*arguments)

    other, interfered = kvbus_cluster.client(), []
    client.put_many(dict.fromkeys(["r/changed", "r/corrected", "r/deleted"], '{"email": "A"}'))
    owner, name = (LoadedFields, "rewritten") if is_after_the_read else (sync_index, "modify_many")
    original = getattr(owner, name)
    monkeypatch.setattr(owner, name, interfere)
    users = client.collection("r/", User)
    assert users.index("email").rewrite() == 1
    assert {key: user.email for key, user in users} == {"changed": "b", "corrected": "c"}


@pytest.mark.parametrize("exact", [True, False])
def test_rewrite_refuses_a_field_that_changes_at_each_load(client, exact):
    @dataclass
    class Token:
        secret: Annotated[str, AfterValidator(lambda _: uuid4().hex)]

    rev = client.put("r/a", '{"secret": ""}').rev
    with pytest.raises(InvalidValue, match=r"key 'a': .*secret"):
        client.collection("r/", Token, exact=exact).index("secret").rewrite()
    assert client.get("r/a").rev == rev


def test_rewrite_needs_a_keyspace_that_can_have_indexes(client):
    client.put("r/old", DONE, keyspace="cache")
    with pytest.raises(Unsupported, match="only a CP keyspace"):
        client.collection("r/", Ticket, keyspace="cache").index("status").rewrite()


@pytest.mark.asyncio
async def test_asyncio_client_rewrites_records_in_several_batches(kvbus_cluster):
    async with kvbus_cluster.async_client() as client:
        await client.put_many({f"r/{each}": DONE for each in range(150)})
        index = client.collection("r/", Ticket).index("status")
        with pytest.raises(InvalidValue, match="miss 150 records"):
            await index.create()
        assert await index.rewrite() == 150
        await index.create()
        await client.put("r/late", DONE)
        assert (await index.count(("closed",)), (await index.page(("open",))).items) == (150, [])
        assert [key async for key in index.misfits()] == ["late"]
