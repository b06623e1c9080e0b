"""The types and values of the table. Each value is put into a collection and read again."""

import re
from collections import Counter, defaultdict, deque
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta, timezone
from decimal import Decimal
from enum import Enum, Flag
from fractions import Fraction
from functools import partial
from ipaddress import IPv4Network
from pathlib import Path
from typing import Annotated, Any, NamedTuple, TypedDict
from uuid import UUID, uuid4
from zoneinfo import ZoneInfo

from pydantic import (
    AfterValidator,
    BaseModel,
    BeforeValidator,
    Field,
    HttpUrl,
    JsonValue,
    PlainSerializer,
    SecretStr,
    StringConstraints,
    create_model,
    model_validator,
)

MOMENT = datetime(2030, 1, 2, 3, 4, 5, 678901, UTC)


class Colour(Enum):
    RED = "red"


class Access(Flag):
    READ = 1
    WRITE = 2


class Point(NamedTuple):
    x: int


class Picture(TypedDict):
    url: str


class Payment(BaseModel, extra="allow"):
    cents: int = Field(1, alias="Cents")


class Transfer(Payment):
    reference: str = "a"


class Order(BaseModel):
    prices: list[int]
    total: int = 0

    @model_validator(mode="after")
    def add_up(self):
        self.total = sum(self.prices)
        return self


@dataclass
class Account:
    roles: list[str]
    is_admin: bool = field(init=False, default=False)
    sorted_roles: list[str] = field(init=False, default_factory=list)

    def __post_init__(self):
        self.is_admin, self.sorted_roles = "admin" in self.roles, sorted(self.roles)


@dataclass
class Visits:
    count: int = field(init=False, default=0)


@dataclass
class Loaded:
    token: str = field(init=False, default="", compare=False, repr=False)

    def __post_init__(self):
        self.token = uuid4().hex


def changed(value, **fields):
    vars(value).update(fields)
    return value


VALUES = {
    "plain JSON": (object, lambda: {1: (2.5, None), "a": [True]}),
    "colliding keys": (object, lambda: {1: "a", "1": "b"}),
    "large integer": (int, lambda: 2**70),
    "integer as float": (float, lambda: 1),
    "infinity": (float | None, lambda: float("inf")),
    "bytes": (bytes, lambda: b"a"),
    "binary bytes": (bytes, lambda: b"\xff"),
    "decimal": (Decimal, lambda: Decimal("1.10")),
    "fraction": (Fraction, lambda: Fraction(1, 3)),
    "time with an offset": (datetime, lambda: MOMENT.astimezone(timezone(timedelta(hours=2)))),
    "duration": (timedelta, lambda: timedelta(days=400, microseconds=5)),
    "UUID": (UUID, lambda: UUID(int=1)),
    "path": (Path, lambda: Path("a/b")),
    "URL": (HttpUrl, lambda: HttpUrl("http://example.org")),
    "network": (IPv4Network, lambda: IPv4Network("127.0.0.0/24")),
    "pattern": (re.Pattern, lambda: re.compile("a+")),
    "pattern with flags": (re.Pattern, lambda: re.compile("a+", re.IGNORECASE)),
    "flags": (Access, lambda: Access.READ | Access.WRITE),
    "members as keys": (dict[Colour, int], lambda: {Colour.RED: 1}),
    "deque": (deque[int], lambda: deque([1])),
    "counter": (Counter[str], lambda: Counter(a=1)),
    "defaultdict": (defaultdict[str, list[int]], lambda: defaultdict(list, a=[1])),
    "sequence": (Sequence[int], lambda: (1, 2)),
    "set of tuples": (frozenset[tuple[int, int]], lambda: frozenset({(1, 2)})),
    "named tuple": (Point, lambda: Point(1)),
    "typed dictionary": (Picture, lambda: {"url": "a"}),
    "JSON value": (JsonValue, lambda: {"a": [1]}),
    "untyped time": (dict[str, Any], lambda: {"at": MOMENT}),
    "ambiguous union": (str | datetime, lambda: MOMENT),
    "alias and extra field": (Payment, lambda: Payment(Cents=2, note="a")),
    "subclass": (Payment, Transfer),
    "secret": (SecretStr, lambda: SecretStr("made-up")),
    "outdated total": (Order, lambda: changed(Order(prices=[1]), prices=[1, 2])),
    "sorted list": (Annotated[list[int], AfterValidator(sorted)], lambda: [2, 1]),
    "clamped number": (Annotated[int, BeforeValidator(lambda number: min(number, 9))], lambda: 10),
    "stripped text": (Annotated[str, StringConstraints(strip_whitespace=True)], lambda: " a "),
    "rounded number": (Annotated[float, PlainSerializer(lambda number: round(number, 2))], lambda: 0.1 + 0.2),
    "hash": (Annotated[str, AfterValidator(lambda text: f"hash({text})")], lambda: "a"),
    "failing validator": (Annotated[str, AfterValidator(lambda zone: ZoneInfo(zone).key)], lambda: "Europe/Berln"),
    "current derived fields": (Account, lambda: Account(["admin"])),
    "outdated derived fields": (Account, lambda: changed(Account(["admin"]), roles=[])),
    "field without init": (Visits, lambda: changed(Visits(), count=3)),
    "uncompared field": (Loaded, Loaded),
    "iterator": (Iterable[int], lambda: iter([1, 2])),
    "iterable text": (str | Iterable[Picture], lambda: "Is it raining?"),
    "iterable list": (str | Iterable[Picture], lambda: [{"url": "a"}]),
}


def _alone(kind, value):
    return kind, value


def _in_list(kind, value):
    return list[kind], [value]


def _in_model(kind, value):
    model = create_model("Model", x=(kind, ...))
    return model, model.model_construct(x=value)


def value_rows(client):
    """Yield a name and a call for each value in each place."""

    def read_back(place, kind, make):
        kind, value = place(kind, make())
        values = client.collection("value/", kind)
        values.put("a", value)
        return repr(values.get("a"))

    for name, (kind, make) in VALUES.items():
        for place in (_alone, _in_list, _in_model):
            yield f"{name}, {place.__name__[1:].replace('_', ' ')}", partial(read_back, place, kind, make)
