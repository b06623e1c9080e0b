"""A typed value comes back equal, or it is refused.

``.ci/lowest-versions`` runs a copy of this file with the lowest supported pydantic, so it imports no support module.
"""

import dataclasses
import json
import re
from collections import OrderedDict, deque
from collections.abc import Iterable, Sequence
from dataclasses import InitVar, dataclass, field, make_dataclass
from datetime import UTC, datetime, timedelta, timezone, tzinfo
from decimal import Decimal
from enum import Enum
from functools import cached_property
from itertools import product
from typing import TYPE_CHECKING, Annotated, Any, ClassVar, Literal, NamedTuple, TypedDict
from uuid import UUID, uuid4

import pydantic
import pytest
from pydantic import (
    AfterValidator,
    AliasChoices,
    BaseModel,
    BeforeValidator,
    Field,
    PlainSerializer,
    PlainValidator,
    PrivateAttr,
    RootModel,
    SecretBytes,
    SecretStr,
    StringConstraints,
    WrapValidator,
    computed_field,
    create_model,
    field_serializer,
    model_serializer,
    model_validator,
)

from kvbus import ConfigError, InvalidValue
from kvbus.client.values.json_codec import JsonCodec

if TYPE_CHECKING:
    from logging import Logger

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


class Box[T](BaseModel):
    content: T


class Reading(BaseModel, ser_json_inf_nan="strings"):
    value: float


class Pen(BaseModel, use_enum_values=True):
    colour: Colour = Colour.RED


class Tree(BaseModel):
    children: list[Tree] = []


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


@dataclass
class Drawn:
    token: UUID | None = field(init=False, default=None)

    def __post_init__(self):
        self.token = uuid4()


@dataclass
class Loaded:
    token: UUID | None = field(init=False, default=None, compare=False)

    def __post_init__(self):
        self.token = uuid4()


@dataclass
class Job:
    attempts: int = field(init=False)
    lock: object = field(init=False, compare=False)
    _cache: object = field(init=False, repr=False)

    def __post_init__(self):
        self.attempts, self.lock, self._cache = 0, uuid4(), uuid4()


class Voucher(BaseModel):
    code: Annotated[str, AfterValidator(str.upper)] = "A"
    amount: int
    balance: int = 0
    limits: dict[str, int] = {}

    def model_post_init(self, _context):
        self.balance = self.amount
        self.limits.setdefault("daily", 10)


class Shouting(BaseModel, str_to_upper=True):
    text: str = ""


class ValidatedShouting(Shouting, validate_assignment=True):
    pass


class Sorted(BaseModel):
    payments: Annotated[list[Payment], AfterValidator(lambda items: sorted(items, key=repr))] = []


class Card(BaseModel):
    number: Annotated[str, PlainSerializer(lambda number: "*" * len(number))]


class Terse(BaseModel):
    note: str = ""

    @model_serializer
    def nothing(self):
        return {}


@dataclass
class Named:
    name: str = field(default_factory=lambda: uuid4().hex)
    id: UUID = field(init=False, default_factory=uuid4)


class Ledger(BaseModel):
    """The model's own code changes most values, which must not hide a loss."""

    payments: list[Payment] = []
    notes: dict[str, Any] = {}
    pattern: re.Pattern = re.compile("")
    named: list[Named] = []
    digest: Annotated[bytes, PlainSerializer(lambda data: data.hex()), BeforeValidator(bytes.fromhex)] = b"\xff"
    total: int | None = None

    @model_validator(mode="after")
    def normalise(self):
        self.payments.sort(key=lambda payment: payment.cents)
        self.named.sort(key=lambda each: each.name)
        self.total = sum(payment.cents for payment in self.payments)
        return self


class Picture(TypedDict):
    url: str


class Question(TypedDict):
    content: str | Iterable[Picture]
    role: Literal["user"]


class Answer(TypedDict):
    content: str | Iterable[Picture] | None
    role: Literal["assistant"]


class Chat(BaseModel):
    turns: list[Question | Answer]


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
        (Terse, Terse(note="private"), "note.*serializer write it"),
        (Ledger, changed(Ledger(), payments=[Payment(cents=1), Transfer(cents=2, reference="private")]), "Transfer"),
        (Ledger, changed(Ledger(), notes={"at": NOON}), "as str instead of datetime"),
        (Ledger, changed(Ledger(), pattern=re.compile("private", re.IGNORECASE)), "pattern"),
        (Ledger, changed(Ledger(), named=[Named("b"), Named("a")]), "named"),
        (Drawn, Drawn(), "token"),
        (Basket, changed(Basket([1]), prices=[2]), "total of Basket.*property, computed_field or dataclasses.replace"),
        (Job, changed(Job(), attempts=3), "attempts of Job.*ordinary field"),
        (list[Voucher], [changed(Voucher(amount=50), balance=30)], r"\[0\].balance.*ordinary field"),
        (Voucher, changed(Voucher(amount=50), limits={}), r"limits\['daily'\].*include it"),
        (Voucher, changed(Voucher(amount=50), code="private"), "code of Voucher.*validate_assignment=True"),
        (Shouting, changed(Shouting(), text="private"), "text of Shouting.*validate_assignment=True"),
        (Sorted, changed(Sorted(), payments=[Payment(cents=2), Payment(cents=1)]), "cents.*validate_assignment=True"),
        (Card, Card(number="private"), "number of Card.*in a validator instead of a serializer"),
        (Webhook, Webhook(token="private"), "token of Webhook.*get_secret_value.*exclude=True"),
        (StoredWebhook, StoredWebhook(token="", keys={"a": b"private"}), r"keys\['a'\].*get_secret_value"),
        (object, {1: "private"}, r"\[1\].*dict\[int, "),
        (dict, {"a": ({-1.5e-9: "private"},)}, r"\['a'\]\[0\]\[-1.5e-09\].*dict\[int, "),
        (list, [{None: "private"}], r"\[None\]"),
        (Box[dict], Box[dict](content={1: "private"}), r"content\[1\].*dict\[int, "),
        (dict[str, Any], {"at": NOON}, r"\['at'\].*as str instead of datetime"),
        (dict[int | str, int], {1: 1}, r"\[1\]"),
        (object, [{1: "private", "1": "b"}], r"\[0\]\['1'\]|\[0\]\[1\]"),
        (money_type(lambda money: money.cents // 100), Money(150), "field cents"),
    ],
)
def test_a_value_that_would_change_is_refused_with_its_field_and_the_remedy(kind, value, message):
    with pytest.raises(InvalidValue, match=f"({message}).*; or pass exact=False") as refusal:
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
        (Loaded, Loaded()),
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
        (object, {"1": (2, 3), "null": 1.5}, {"1": [2, 3], "null": 1.5}),
        (dict, {"a": {"b": ()}}, {"a": {"b": []}}),
        (Job, Job(), {}),
        (list, [(1,), Point(2)], [[1], [2]]),
        (Box[dict], Box[dict](content={"1": (2,)}), {"content": {"1": [2]}}),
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


RULES = {
    "after": (Annotated[list[int], AfterValidator(lambda items: sorted(set(items)))], [2, 1, 2], [1, 2]),
    "before": (Annotated[int, BeforeValidator(lambda number: min(number, 9))], 10, 9),
    "wrap": (Annotated[str | None, WrapValidator(lambda text, inner: inner(text) or None)], "", None),
    "plain": (Annotated[str, PlainValidator(lambda text: text.lower())], "A", "a"),
    "keys": (Annotated[dict, AfterValidator(lambda old: {key.lower(): old[key] for key in old})], {"A": 1}, {"a": 1}),
    "classes": (
        Annotated[list[Payment | Tree], AfterValidator(lambda items: sorted(items, key=repr))],
        [Tree(), Payment(cents=1)],
        [Payment(cents=1), Tree()],
    ),
    "serializer": (Annotated[float, PlainSerializer(lambda number: round(number, 2))], 0.1 + 0.2, 0.3),
    "constraint": (Annotated[str, StringConstraints(strip_whitespace=True)], " a", "a"),
    "dataclass": (Basket, changed(Basket([1]), total=5), Basket([1])),
    "model": (
        Ledger,
        changed(Ledger(), payments=[Payment(cents=2), Payment(cents=1)], total=None),
        Ledger(payments=[Payment(cents=1), Payment(cents=2)]),
    ),
}
PLACES = {
    "list": (lambda kind: list[kind], lambda _, part: [part]),
    "dict": (lambda kind: dict[int, kind], lambda _, part: {1: part}),
    "model": (lambda kind: create_model("Model", x=(kind, ...)), lambda kind, part: kind.model_construct(x=part)),
    "dataclass": (lambda kind: dataclasses.make_dataclass("Data", [("x", kind)]), lambda kind, part: kind(part)),
}


@pytest.mark.parametrize("rule", RULES)
def test_a_value_is_stored_only_in_its_normal_form(rule):
    part_type, part, normal = RULES[rule]
    for make_type, make in PLACES.values():
        kind = make_type(part_type)
        with pytest.raises(InvalidValue, match=r"would come back.*exact=False"):
            reloaded(kind, make(kind, part))
        assert reloaded(kind, make(kind, normal)) == make(kind, normal)
        assert reloaded(kind, make(kind, part), exact=False) == make(kind, normal)


def test_the_remedies_make_a_changed_value_acceptable():
    shouting = ValidatedShouting()
    shouting.text = "a"
    assert reloaded(ValidatedShouting, shouting).text == "A"
    assert reloaded(Basket, dataclasses.replace(Basket([1]), prices=[2])).total == 2


DERIVATIONS = {
    "flag": (bool, {"default": False}, lambda self: "a" in self.words),
    "no default": (int, {}, lambda self: len(self.words)),
    "sum": (int, {"default": 0}, lambda self: self.derived + 1 + len(self.words)),
    "list": (list[str], {"default_factory": list}, lambda self: self.words[:]),
    "random default": (str, {"default_factory": lambda: uuid4().hex}, lambda self: "".join(self.words)),
}


@pytest.mark.parametrize("derivation", DERIVATIONS)
@pytest.mark.parametrize("form", ["plain", "slots", "frozen", "validator"])
def test_a_derived_field_follows_its_source_and_other_fields_are_restored(derivation, form):
    derived_type, default, compute = DERIVATIONS[derivation]

    def derive(self):
        object.__setattr__(self, "derived", compute(self))

    fields = {"words": list[str], "scale": InitVar[int], "derived": derived_type, "count": int}
    body = {"scale": 1, "derived": field(init=False, **default), "count": field(init=False, default=0)}
    if form == "validator":
        del fields["scale"], body["scale"]
        body["derive"] = model_validator(mode="after")(lambda self: derive(self) or self)
        decorate = pydantic.dataclasses.dataclass
    else:
        body["__post_init__"] = lambda self, _scale: derive(self)
        decorate = dataclass(slots=form == "slots", frozen=form == "frozen")
    kind = decorate(type("Data", (), {"__annotations__": fields, **body}))
    for before, after, exact in product([[], ["a"], ["b", "c"]], [[], ["a"], ["b", "c"]], [True, False]):
        value, expected = kind(before[:]), kind(after)
        value.words[:] = after
        for each in (value, expected):
            object.__setattr__(each, "count", 3)
        if exact and value != expected:
            with pytest.raises(InvalidValue, match=r"derived.* of Data.*dataclasses.replace"):
                reloaded(kind, value)
        else:
            assert reloaded(kind, value, exact=exact) == expected


def test_a_field_can_be_derived_from_restored_fields():
    @dataclass
    class Tally:
        counters: list[Counter]
        bonus: int = field(init=False, default=0)
        total: int = field(init=False, default=0)

        def __post_init__(self):
            self.total = self.bonus + sum(counter.count for counter in self.counters)
            for counter in self.counters:
                counter.owner = self

    for bonus, count in product((0, 1), (0, 2)):
        loaded = reloaded(Tally, changed(Tally([changed(Counter(), count=count)]), bonus=bonus, total=bonus + count))
        assert (loaded.total, loaded.counters[0].owner is loaded) == (bonus + count, True)


@pytest.mark.parametrize("content", ["", "Is it raining?", [], [{"url": "sky.png"}]])
def test_an_iterable_comes_back_as_a_list_and_can_be_put_twice(content):
    turns = [{"content": content, "role": "user"}, {"content": content, "role": "assistant"}]
    assert reloaded(list[Question | Answer], turns) == turns
    # The model holds iterators, and the serializer tries both classes of the union on them.
    chat = Chat(turns=turns)
    assert [reloaded(Chat, chat).turns for _ in range(2)] == [turns, turns]


def test_an_iterator_cannot_hide_a_loss():
    with pytest.raises(InvalidValue, match="instead of Transfer"):
        reloaded(Iterable[Payment], iter([Transfer(cents=1, reference="a")]))
    with pytest.raises(InvalidValue, match="as list_iterator instead of list"):
        reloaded(Annotated[list[int], AfterValidator(iter)], [1])


@pytest.mark.parametrize("error", [KeyError, ArithmeticError, re.error, OSError, RuntimeError, StopIteration])
def test_any_exception_of_a_validator_makes_the_value_invalid(error):
    def fail(_):
        raise error("Europe/Berln")

    codec = JsonCodec(Annotated[int, AfterValidator(fail)])
    for call in (lambda: codec.encode("a", 1), lambda: codec.decode("a", b"1")):
        with pytest.raises(InvalidValue, match=f"{error.__name__}: .?Europe/Berln"):
            call()


@pytest.mark.parametrize(
    "define",
    [
        lambda: create_model("Parent", child=("Undefined", ...)),
        lambda: make_dataclass("Parent", [("child", "list[Undefined]")]),
    ],
)
def test_an_undefined_type_is_named_and_not_blamed_on_the_value(define):
    codec = JsonCodec(define())
    for call in (lambda: codec.decode("a", b"{}"), lambda: codec.encode("a", {})):
        with pytest.raises(ConfigError, match="Parent refers to Undefined"):
            call()


@pytest.mark.parametrize(
    "define",
    [
        lambda: make_dataclass("Pump", [("room", int, 0)]),
        lambda: create_model("Pump", room=(int, 0)),
        lambda: Enum("Pump", "OLD"),
    ],
    ids=["dataclass", "model", "enum"],
)
def test_a_class_that_was_defined_again_is_named_as_the_cause(define):
    old, new = define(), define()
    value = new.OLD if issubclass(new, Enum) else new()
    holder = make_dataclass("Holder", [("pumps", dict[str, list[old]])])
    for kind, refused in ((old, value), (holder, holder({"a": [value]}))):
        with pytest.raises(InvalidValue, match="Pump was defined again") as refusal:
            JsonCodec(kind).encode("a", refused)
        assert "exact=False" not in str(refusal.value)


def test_a_hook_runs_again_although_an_annotation_exists_only_for_type_checkers():
    @dataclass
    class Cart:
        log: ClassVar[Logger]
        price: int
        tip: int = field(init=False, default=0)
        total: int = field(init=False, default=0)

        def __post_init__(self):
            self.total = self.price + self.tip

    assert JsonCodec(Cart).decode("a", b'{"price":10,"tip":2,"total":12}').total == 12


def test_an_inexact_codec_stores_a_secret_as_asterisks():
    value = Webhook(token="made-up")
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
        child: Child

    codec = JsonCodec(Parent)

    class Child(BaseModel):
        age: int

    Parent.model_rebuild()
    assert codec.encode("a", Parent(child=Child(age=1))) == b'{"child":{"age":1}}'
