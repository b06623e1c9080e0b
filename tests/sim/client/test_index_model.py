"""An index equals a filter and a sort over the loaded records, which other programs have stored in their spellings."""

import json
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta, timezone
from decimal import Decimal
from enum import StrEnum
from functools import reduce
from random import Random
from typing import Annotated
from uuid import UUID

import pytest
from pydantic import AfterValidator, AliasChoices, BaseModel, Field, model_validator

from kvbus import InvalidValue

pytestmark = pytest.mark.kvbus(mode="sim", nodes=1, keyspaces={"default": {"mode": "cp", "placement": "tags"}})
TAGS, RECORDS, QUERIES = ("acme", "bolt"), 40, 12
OWNERS = [UUID(int=each) for each in (0xABC, 0xDEF << 100)]
TIMES = [datetime(2027, 1, day, 12, tzinfo=UTC) for day in (4, 5, 6)]
EAST = timezone(timedelta(hours=14))
Status = StrEnum("Status", "CLOSED OPEN WAITING")


@dataclass
class Address:
    city: Annotated[str, AfterValidator(str.title), Field(validation_alias="town")] = "Bern"
    floor: int | None = 1


class Account(BaseModel):
    status: Status = Status.OPEN
    email: Annotated[str, AfterValidator(str.lower)] = Field("", validation_alias=AliasChoices("mail", "eMail"))
    address: Address = Field(default_factory=Address)
    billing: Address | None = Address("Zug", 2)
    owner: UUID | None = None
    seen: datetime = TIMES[0]
    price: float = 0.5
    credit: Decimal = Decimal(0)
    is_active: bool = False

    @model_validator(mode="before")
    @classmethod
    def migrate(cls, data):
        return {**data, "status": "closed"} if isinstance(data, dict) and data.get("done") else data


@dataclass
class Contact:
    email: Annotated[str, Field(validation_alias="mail")] = ""
    folded: str = ""
    address: Address = field(default_factory=lambda: Address("Chur", None))
    price: float | None = None
    seen: datetime | None = None

    def __post_init__(self):
        self.folded = self.email.casefold()


FIELDS = {
    Account: [
        "status",
        "email",
        "address.city",
        "address.floor",
        "billing.city",
        "owner",
        "seen",
        "price",
        "credit",
        "is_active",
    ],
    Contact: ["email", "folded", "address.city", "address.floor", "price", "seen"],
}


def texts(*values):
    return [json.dumps(each) for each in values]


EMAILS = texts("anna@x", "Anna@X", "bert@x", "Étienne@x")
ADDRESSES = texts({}, {"city": "Zug"}, {"city": "zug", "floor": 3.0}, {"town": "chur", "city": "Sion", "floor": None})
SPELLINGS = {
    **dict.fromkeys(("email", "mail", "eMail", "folded"), EMAILS),
    "status": texts(*Status),
    "done": texts(True, False),
    "address": [*ADDRESSES, '{"floor": "2", "unknown": 1}'],
    "billing": [*ADDRESSES, "null"],
    "owner": texts(None, *(form for each in OWNERS for form in (str(each), str(each).upper(), each.hex))),
    "seen": [
        text
        for time in TIMES
        for text in texts(
            *(time.isoformat(), time.astimezone(EAST).isoformat(" "), f"{time:%Y-%m-%dt%H:%Mz}"),
            *(int(time.timestamp()), time.timestamp() * 1000),
        )
    ],
    "price": [form.format(each) for each in (-0.1, 0.99, 2.0) for form in ("{}", "{:.17g}", "{:.20e}", '" {}"')],
    "credit": ["1", "1.50", '"1.5"', '"-2E+1"', '"1_000"'],
    "is_active": texts(True, False, 1, 0, "yes", "off"),
}


def store_records(client, records, rng, numbers):
    def document():
        names = rng.sample([*SPELLINGS], rng.randrange(len(SPELLINGS)))
        return "{" + ", ".join(f'"{name}": {rng.choice(SPELLINGS[name])}' for name in names) + "}"

    client.put_many({records.encode_key((rng.choice(TAGS), number)): document() for number in numbers})


def value_of(record, name):
    return reduce(lambda outer, part: outer and getattr(outer, part), name.split("."), record)


def random_queries(rng, loaded, names):
    """Yield the arguments of a query, and the result of the same filter and sort over the ``loaded`` records."""
    rows = {key: [value_of(record, name) for name in names] for key, record in loaded.items()}
    for _ in range(QUERIES):
        (tag, _), model = rng.choice([*rows.items()])
        equal = model[: (at := rng.randint(0, len(names)))]
        keys = [key for key, row in rows.items() if key[0] == tag and row[:at] == equal]
        start, end = (rng.choice([None, *rng.choice([*rows.values()])[at : at + 1]]) for _ in range(2))
        if start is not None:
            keys = [key for key in keys if rows[key][at] is not None and rows[key][at] >= start]
        if end is not None:
            keys = [key for key in keys if rows[key][at] is not None and rows[key][at] < end]
        keys.sort(key=lambda key: ([(value is not None, value) for value in rows[key]], key))
        yield (tag, *equal), {"start": start, "end": end}, [(key, loaded[key]) for key in keys]


def paged(index, parts, **arguments):
    pages = [index.page(parts, **arguments)]
    while pages[-1].cursor:
        pages.append(index.page(parts, cursor=pages[-1].cursor, **arguments))
    return [item for page in pages for item in page.items]


def check_exact_results(rng, index, loaded, names):
    assert [*index.misfits()] == []
    for parts, bounds, wanted in random_queries(rng, loaded, names):
        assert [*index.items(parts, **bounds)] == wanted
        assert paged(index, parts, reverse=True, limit=rng.randint(2, 9), **bounds) == wanted[::-1]
        assert index.count(parts, **bounds) == len(wanted)


@pytest.mark.parametrize("seed", range(8))
def test_index_equals_a_filter_and_a_sort_over_the_loaded_records(kvbus_cluster, seed):
    rng, client, kind = Random(seed), kvbus_cluster.client(), [*FIELDS][seed % len(FIELDS)]
    records = client.collection("r/", kind, hash_tag=True)
    for _ in range(2):
        names = rng.sample(FIELDS[kind], rng.randint(1, 3))
        index = records.index(*names)
        store_records(client, records, rng, range(RECORDS))
        loaded = dict(records.items())
        try:
            index.create()
        except InvalidValue:
            assert index.rewrite() > 0
            index.create()
        assert dict(records.items()) == loaded
        check_exact_results(rng, index, loaded, names)

        # Once the index exists, it can miss only the records that ``misfits`` lists, and it returns no wrong one.
        store_records(client, records, rng, range(0, RECORDS, 2))
        loaded, misfits = dict(records.items()), {*index.misfits()}
        for parts, bounds, wanted in random_queries(rng, loaded, names):
            found = [*index.items(parts, **bounds)]
            assert [item for item in found if item not in wanted] == []
            assert [item for item in found if item[0] not in misfits] == [
                item for item in wanted if item[0] not in misfits
            ]
        assert index.rewrite() == len(misfits)
        assert dict(records.items()) == loaded
        check_exact_results(rng, index, loaded, names)
        index.drop()
