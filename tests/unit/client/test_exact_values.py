"""A typed value comes back equal, or it is refused.

``.ci/lowest-versions`` runs a copy of this file with the lowest supported pydantic, so it imports no support module.
"""

import dataclasses
import json
import warnings
from collections import OrderedDict, deque
from collections.abc import Iterable, Sequence
from dataclasses import InitVar, dataclass, field
from datetime import UTC, datetime, timedelta, timezone, tzinfo
from decimal import Decimal
from enum import Enum
from functools import cached_property
from random import Random
from typing import Annotated, Any, Generic, Literal, NamedTuple, TypeVar
from uuid import UUID, uuid4

import pytest
from pydantic import (
    AfterValidator,
    AliasChoices,
    BaseModel,
    Field,
    PlainSerializer,
    PlainValidator,
    PrivateAttr,
    RootModel,
    SecretBytes,
    SecretStr,
    computed_field,
    create_model,
    field_serializer,
)
from typing_extensions import TypedDict

from kvbus import InvalidValue
from kvbus.client.values.json_codec import JsonCodec

T = TypeVar("T")
NOON = datetime(2030, 1, 1, 12, tzinfo=UTC)


class Colour(Enum):
    RED = 1
    BLUE = 2


class Payment(BaseModel):
    cents: int


class Transfer(Payment):
    reference: str


class Refund(BaseModel):
    cents: int


class Order(BaseModel):
    payments: list[Payment]


class Customer(BaseModel):
    id: str = Field(alias="_id")
    billing_id: str = Field(alias="id")


class Renamed(BaseModel):
    title: str = Field("", validation_alias=AliasChoices("title", "name"))


class OwnInit(BaseModel):
    seen_at: int = Field(0, alias="seenAt")

    def __init__(self, **fields):
        super().__init__(**fields)


class OwnInitByName(OwnInit, validate_by_name=True):
    pass


class Account(BaseModel):
    name: str
    password: Annotated[str, AfterValidator(lambda text: f"hash({text})")]

    def __eq__(self, other):
        return self.name == other.name

    __hash__ = None


class HalfBase64(BaseModel, ser_json_bytes="base64"):
    data: bytes


class Base64(HalfBase64, val_json_bytes="base64"):
    pass


class Binary(BaseModel):
    data: bytes


class Webhook(BaseModel):
    token: SecretStr
    keys: dict[str, SecretBytes] = {}


class StoredWebhook(Webhook):
    @field_serializer("token")
    def reveal(self, token):
        return token.get_secret_value()


class Session(BaseModel, extra="allow"):
    user: str
    scratch: int = Field(0, exclude=True)
    _connection: object = PrivateAttr(default_factory=object)

    @computed_field
    @property
    def initial(self) -> str:
        return self.user[0]

    @cached_property
    def handle(self):
        return object()


class Box(BaseModel, Generic[T]):
    content: T


class Reading(BaseModel, ser_json_inf_nan="strings"):
    value: float


class Pen(BaseModel, use_enum_values=True):
    colour: Colour = Colour.RED


class Tree(BaseModel):
    children: list["Tree"] = []


class Row(TypedDict):
    name: str
    scratch: Annotated[int, Field(0, exclude=True)]


class Point(NamedTuple):
    x: int


class Size(NamedTuple):
    x: int


@dataclass
class Counter:
    id: UUID = field(init=False, default_factory=uuid4)
    count: int = field(init=False, default=0)


class Counters(BaseModel):
    by_number: dict[int, list[Counter]]


@dataclass
class Basket:
    prices: list[int]
    total: int = field(init=False, default=0)

    def __post_init__(self):
        self.total = sum(self.prices)


@dataclass(eq=False)
class Plain:
    name: str
    note: Annotated[str, Field(exclude=True)] = ""
    scale: InitVar[int] = 1


@dataclass(slots=True)
class Stamped:
    name: str
    at: datetime = field(compare=False)
    payment: Payment | None = field(compare=False, default=None)


class Money:
    def __init__(self, cents):
        self.cents, self.owner, self._cache = cents, self, object()


class RepeatedHour(tzinfo):
    """A zone in the hour that the end of daylight saving repeats."""

    def utcoffset(self, moment):
        return timedelta(hours=1 if moment.fold else 2)

    def dst(self, moment):
        return None


def money_type(dump):
    return Annotated[object, PlainValidator(Money), PlainSerializer(dump)]


def changed(value, **fields):
    vars(value).update(fields)
    return value


def used_session():
    session = Session(user="anna", scratch=7, theme="dark")
    assert session.handle
    return session


def reloaded(kind, value, **options):
    codec = JsonCodec(kind, **options)
    return codec.decode("a", codec.encode("a", value))


@pytest.mark.parametrize(
    ("kind", "value", "message"),
    [
        (Payment, Transfer(cents=1, reference="private"), "it would come back as Payment instead of Transfer.*union"),
        (Order, Order(payments=[Payment(cents=1), Transfer(cents=1, reference="private")]), r"payments\[1\] of Order"),
        (Stamped, Stamped("a", NOON, Transfer(cents=1, reference="private")), "field payment of"),
        (Payment | Refund, Refund(cents=1), "as Payment instead of Refund.*discriminated union"),
        (Point | Size, Size(1), "as Point instead of Size"),
        (OwnInit, OwnInit(seenAt=5), "seen_at.*validate_by_name"),
        (Account, Account(name="a", password="private"), "password.*validators"),
        (HalfBase64, HalfBase64(data=b"private"), "data.*val_json_bytes"),
        (Basket, changed(Basket([1]), total=5), "total.*init=False"),
        (dict[str, Any], {"at": NOON}, r"\['at'\].*as str instead of datetime"),
        (dict[int | str, int], {1: 1}, r"\[1\]"),
        (object, [{1: "private", "1": "b"}], r"\[0\]\['1'\]|\[0\]\[1\]"),
        (money_type(lambda money: money.cents // 100), Money(150), "field cents"),
    ],
)
def test_a_value_that_would_change_is_refused_with_its_field_and_the_remedy(kind, value, message):
    with pytest.raises(InvalidValue, match=f"({message}).*exact=False") as refusal:
        reloaded(kind, value)
    assert "private" not in str(refusal.value)
    reloaded(kind, value, exact=False)


@pytest.mark.parametrize(
    ("kind", "value"),
    [
        (Customer, Customer.model_validate({"_id": "ours", "id": "theirs"})),
        (OwnInitByName, OwnInitByName(seenAt=5)),
        (Counter, changed(Counter(), count=3)),
        (Counters, Counters(by_number={7: [Counter(), changed(Counter(), count=3)]})),
        (RootModel[tuple[Counter, int]], RootModel[tuple[Counter, int]]((Counter(), 1))),
        (Basket, Basket([1, 2])),
        (Base64, Base64(data=b"\xff")),
        (StoredWebhook, StoredWebhook(token="made-up")),
        (Tree, Tree(children=[Tree(children=[Tree()])])),
        (Box[int], Box[int](content=1)),
        (Box[float], Box[float].model_construct(content=1)),
        (Box[datetime], Box[datetime](content=NOON.astimezone(timezone(timedelta(hours=5))))),
        (Box[deque[Point]], Box[deque[Point]](content=deque([Point(1)]))),
        (dict[int, set[Decimal]], OrderedDict({1: {Decimal("1.10")}})),
    ],
)
def test_these_values_come_back_equal(kind, value):
    assert reloaded(kind, value) == value


@pytest.mark.parametrize(
    ("kind", "value", "stored"),
    [
        (object, {1: (2, 3), None: 1.5}, {"1": [2, 3], "null": 1.5}),
        (dict, {1: {2: ()}}, {"1": {"2": []}}),
        (list, [(1,), Point(2)], [[1], [2]]),
        (Box[dict], Box[dict](content={1: (2,)}), {"content": {"1": [2]}}),
        (Sequence[int], (1, 2), [1, 2]),
        (Iterable[int], iter([1, 2]), [1, 2]),
        (Session, used_session(), {"user": "anna", "theme": "dark"}),
        (list[Plain], [Plain("a", "note")], [{"name": "a"}]),
        (set[Plain], {Plain("a", "note")}, [{"name": "a"}]),
        (Row, {"name": "a", "scratch": 7}, {"name": "a"}),
        (Stamped, Stamped("a", NOON), {"name": "a", "at": "2030-01-01T12:00:00Z", "payment": None}),
        (money_type(lambda money: money.cents), Money(150), 150),
        (float, 1, 1),
        (Pen, Pen(), {"colour": 1}),
        (Reading, Reading(value=float("nan")), {"value": "NaN"}),
        (datetime, datetime(2030, 10, 27, 2, 30, tzinfo=RepeatedHour()), "2030-10-27T02:30:00+02:00"),
    ],
)
def test_values_that_lose_nothing_stay_accepted(kind, value, stored):
    assert json.loads(JsonCodec(kind).encode("a", value)) == stored


def test_a_masked_secret_is_stored_with_a_warning_at_the_callers_line():
    value = Webhook(token="made-up", keys={"a": b"1", "b": b"2"})
    with pytest.warns(UserWarning, match="field_serializer.*exact=False") as caught:
        assert b"made-up" not in JsonCodec(Webhook).encode("a", value)
    assert [(str(each.message).split()[2], each.filename) for each in caught] == [
        ("token", __file__),
        ("keys[...]", __file__),
    ]
    assert reloaded(Webhook, value, exact=False).token.get_secret_value() == "*" * 10


@pytest.mark.parametrize(("kind", "value"), [(Binary, Binary(data=b"\xff")), (object, [b"a"])])
def test_binary_data_is_refused_with_the_remedy(kind, value):
    with pytest.raises(InvalidValue, match='ser_json_bytes="base64" and val_json_bytes'):
        reloaded(kind, value)


@pytest.mark.parametrize("exact", [True, False])
@pytest.mark.parametrize("kind", [list[float | None], list[float], list])
def test_an_infinity_is_refused_with_a_remedy(kind, exact):
    with pytest.raises(InvalidValue) as refusal:
        reloaded(kind, [float("inf")], exact=exact)
    assert str(refusal.value).count("ser_json_inf_nan") == 1


def test_json_of_other_programs_and_earlier_releases_still_loads():
    assert JsonCodec(Renamed).decode("a", b'{"name":"old"}').title == "old"
    assert JsonCodec(Customer).decode("a", b'{"_id":"ours","id":"theirs"}').billing_id == "theirs"
    assert JsonCodec(Counter).decode("a", b'{"count":"many"}').count == 0
    assert JsonCodec(Basket).decode("a", b'{"prices":[1,2],"total":1}').total == 3


def test_a_type_may_refer_to_a_class_that_is_defined_later():
    class Parent(BaseModel):
        child: "Child"

    codec = JsonCodec(Parent)

    class Child(BaseModel):
        age: int

    Parent.model_rebuild()
    assert codec.encode("a", Parent(child=Child(age=1))) == b'{"child":{"age":1}}'


class RandomTypes:
    """Generates a type together with a function that makes its values."""

    NAMES = ("a", "b", "c", "type")

    def __init__(self, seed):
        self.rng = Random(seed)
        self.has_union_or_subclass = False

    def any_type(self, depth):
        kinds = (self.scalar, self.container, self.union, self.record, self.record)
        return self.rng.choice(kinds)(depth - 1) if depth > 0 else self.scalar(0)

    def scalar(self, _depth):
        kind, values = self.rng.choice(
            [
                (int, (0, 1, -(2**70))),
                (str, ("", "1", "é")),
                (float, (0.5, 1e300)),
                (bool, (False, True)),
                (bytes, (b"", b"a")),
                (Colour, tuple(Colour)),
                (datetime, (NOON, NOON.replace(tzinfo=None))),
                (Literal["x", "y"], ("x", "y")),
            ]
        )
        return kind, lambda: self.rng.choice(values)

    def container(self, depth):
        kind, make = self.any_type(depth)
        return self.rng.choice(
            [
                (list[kind], lambda: [make() for _ in range(self.rng.randrange(3))]),
                (tuple[kind, kind], lambda: (make(), make())),
                (dict[int, kind], lambda: {number: make() for number in range(self.rng.randrange(3))}),
                (kind | None, lambda: self.rng.choice([make(), None])),
            ]
        )

    def union(self, depth):
        self.has_union_or_subclass = True
        (first, make_first), (second, make_second) = self.record(depth), self.any_type(depth)
        return first | second, lambda: make_first() if self.rng.random() < 0.5 else make_second()

    def record(self, depth):
        fields = {name: self.any_type(depth) for name in self.rng.sample(self.NAMES, self.rng.randint(1, 3))}
        build = self.rng.choice([self.model, self.dataclass])
        kind = actual = build(fields, None)
        if self.rng.random() < 0.1:
            self.has_union_or_subclass = True
            added = {"added": self.scalar(0)}
            actual, fields = build(added, kind), fields | added

        def make():
            values = {name: make_field() for name, (_, make_field) in fields.items()}
            if issubclass(actual, BaseModel):
                return changed(actual.model_construct(), **values)
            return changed(object.__new__(actual), **values)

        return kind, make

    def model(self, fields, base):
        definitions, aliases = {}, self.rng.sample([*self.NAMES, "x", "y"], len(fields))
        for (name, (kind, make)), alias in zip(fields.items(), aliases, strict=True):
            default = {"default_factory": make} if self.rng.random() < 0.5 else {}
            definitions[name] = kind, Field(alias=self.rng.choice([alias, None]), **default)
        return create_model("Model", __base__=base, **definitions)

    def dataclass(self, fields, base):
        definitions = [
            (name, kind, field(**self.rng.choice([{}, {"default_factory": make, "init": self.rng.random() < 0.5}])))
            for name, (kind, make) in fields.items()
        ]
        return dataclasses.make_dataclass("Data", definitions, bases=(base,) if base else (), kw_only=True)


def test_every_generated_value_is_refused_or_comes_back_equal():
    outcomes = []
    for seed in range(300):
        types = RandomTypes(seed)
        with warnings.catch_warnings(action="ignore", category=UserWarning):
            kind, make = types.record(2)
            codec = JsonCodec(kind)
        for value in (make() for _ in range(4)):
            try:
                stored = codec.encode("a", value)
            except InvalidValue:
                assert types.has_union_or_subclass, f"seed {seed}"
                outcomes.append("refused")
            else:
                assert codec.decode("a", stored) == value, f"seed {seed}"
                outcomes.append("equal")
    assert outcomes.count("refused") > 100
    assert outcomes.count("equal") > 700
