"""An index finds each record by the values that its collection returns for it, in Python's order of those values."""

import dataclasses
import json
from datetime import UTC, date, datetime, timedelta, timezone
from decimal import Decimal
from enum import Enum, IntEnum, StrEnum
from functools import reduce
from itertools import combinations, product
from typing import Annotated, Any, Literal, NamedTuple, NotRequired, TypedDict
from uuid import UUID

import pydantic
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from pydantic import (
    AfterValidator,
    AliasChoices,
    AliasPath,
    BaseModel,
    ConfigDict,
    Field,
    PlainSerializer,
    RootModel,
    SecretStr,
)

from kvbus import InvalidValue
from kvbus.client.collection.keys import KeyFormat
from kvbus.client.values.index_fields import index_field, value_json
from kvbus.client.values.json_codec import JsonCodec
from kvbus.core.indexes.definition import Definition, is_collection_key
from kvbus.core.indexes.encoding import parse
from kvbus.core.indexes.query import IndexQuery, position_range
from kvbus_modes.cp.indexes.records import ENTRY, NO_EXPIRY, Index

Colour = Enum("Colour", {"RED": "red", "BLUE": "blue"})
Size = StrEnum("Size", "SMALL LARGE")
Priority = IntEnum("Priority", {"LOW": -1, "HIGH": 10})
Ratio = Enum("Ratio", {"HALF": 0.5, "ALL": 1})
Holiday = Enum("Holiday", {"NEW_YEAR": date(2027, 1, 1), "MAY": date(2027, 5, 1)})
ZONES = st.integers(-1439, 1439).map(lambda minutes: timezone(timedelta(minutes=minutes)))
INTEGERS = st.integers(-(10**40), 10**40)
FLOATS = st.floats(allow_nan=False, allow_infinity=False)
TYPES = [
    (str, st.text(max_size=20) | st.sampled_from(Size)),
    (Annotated[str, AfterValidator(str.lower)], st.text("aB")),
    (UUID, st.uuids()),
    (Literal["x", "y"], st.sampled_from("xy")),
    (int, INTEGERS | st.sampled_from(Priority) | st.booleans()),
    (float, FLOATS | INTEGERS | st.booleans()),
    (int | float, INTEGERS | FLOATS),
    (Decimal, st.decimals(-(10**30), 10**30, places=20) | st.sampled_from([Decimal("1E+3"), Decimal("-0.00")])),
    (bool, st.booleans()),
    (date, st.dates()),
    (datetime, st.datetimes()),
    (datetime, st.datetimes(timezones=ZONES)),
    *((each, st.sampled_from(each)) for each in (Colour, Size, Priority, Ratio, Holiday)),
]
ALIASES = [None, None, "otherName", "other", AliasChoices("first", "second")]


def entry(definition, stored):
    """Return the position and the record of the entry that a node derives."""
    entries = {}
    Index(b"", definition).add_changes(entries, b"name\0\0r/key", None, (NO_EXPIRY, parse(stored)))
    return entries.popitem()


def position(definition, stored):
    return entry(definition, stored)[0]


def is_misfit(definition, stored):
    return ENTRY.unpack(entry(definition, stored)[1])[-1]


def matches(definition, stored, *equal, **bounds):
    """Evaluate a query as a node does."""
    (field,) = definition.fields
    bounds = {name: value_json(field, bound).encode() for name, bound in bounds.items()}
    query = IndexQuery(definition.id, tuple(value_json(field, each).encode() for each in equal), **bounds)
    low, high = position_range(definition, definition.prefix, query)
    return low <= position(definition, stored) < high


def index_on(codec, name):
    return Definition("r/", [index_field(codec.schema(), name)])


def record_type(draw, annotation, values):
    """Return a class with the fields ``value`` and ``other``, and a strategy for its instances."""
    if draw(st.booleans()):
        annotation, values = annotation | None, values | st.none()
    alias, default = draw(st.sampled_from(ALIASES)), draw(st.lists(values, max_size=1))
    annotation = Annotated[annotation, Field(validation_alias=alias)]
    if draw(st.booleans()):
        fields = {"value": (annotation, *(default or [...])), "other": (int, 0)}
        model = pydantic.create_model("Model", __config__=ConfigDict(frozen=True), **fields)
        return model, values.map(lambda value: model.model_construct().model_copy(update={"value": value, "other": 0}))
    fields = [("value", annotation, *(dataclasses.field(default=each) for each in default)), ("other", int, 0)]
    record = dataclasses.make_dataclass("Record", fields, frozen=True)
    return record, values.map(record)


def value_at(record, depth):
    """Return the indexed field, in a form that Python can order."""
    value = reduce(lambda outer, _: outer and outer.value, range(depth), record)
    value = value.value if isinstance(value, Enum) else value
    # JSON has the shortest decimal that gives a float, and an index compares that.
    return value, Decimal(repr(value)) if isinstance(value, float) else value


def older_forms(stored):
    """Yield the JSON of an earlier version of the type, which has lacked the field or has written its alias."""
    members = json.loads(stored)
    value = members.pop("value")
    for extra in ({}, {"otherName": value}, {"second": value}):
        yield json.dumps(members | extra).encode()


@settings(max_examples=100, deadline=None)
@given(st.data(), st.sampled_from(TYPES), st.integers(1, 3))
def test_records_are_found_and_ordered_by_the_values_that_they_load_with(data, leaf, depth):
    kind, records = reduce(lambda inner, _: record_type(data.draw, *inner), range(depth), leaf)
    codec = JsonCodec(kind)
    definition, found = index_on(codec, ".".join(["value"] * depth)), []
    for record in data.draw(st.lists(records, min_size=2, max_size=4)):
        try:
            stored = codec.encode("key", record)
        except InvalidValue:
            continue
        value, order = value_at(codec.decode("key", stored), depth)
        assert matches(definition, stored, value)
        found.append((value, order, stored))
        for older in older_forms(stored):
            try:
                loaded = codec.decode("key", older)
            except InvalidValue:
                continue
            assert is_misfit(definition, older) or matches(definition, older, value_at(loaded, depth)[0])
    for (value, order, _), (other, other_order, stored) in combinations(found, 2):
        assert matches(definition, stored, value) == (order == other_order)
        if value is not None:
            assert matches(definition, stored, start=value) == (other is not None and other_order >= order)
            assert matches(definition, stored, end=value) == (other is not None and other_order < order)


class Address(BaseModel, frozen=True):
    city: str = Field("Bern", alias="town")


class Extras(TypedDict):
    floor: NotRequired[int]


class Point(NamedTuple):
    x: int


class Cat(BaseModel):
    kind: Literal["cat"] = "cat"
    age: int = 1


class Dog(BaseModel):
    kind: Literal["dog"] = "dog"
    age: int = 1


class Stamped(BaseModel, ser_json_temporal="seconds"):
    at: datetime


class Wrapped(BaseModel):
    name: str

    @pydantic.model_serializer(mode="wrap")
    def _dump(self, dump):
        return dump(self)


class User(BaseModel):
    name: RootModel[str] = RootModel[str]("nobody")
    home: Address = Address(town="Basel")
    work: Address | None = None
    boss: User | None = None
    joined: datetime = Field(default_factory=lambda: datetime.now(UTC))
    extras: Extras = {}
    scores: dict[str, float] = {}
    data: Any = None
    pet: Annotated[Cat | Dog, Field(discriminator="kind")] | None = None
    labels: list[str] = []
    raw: bytes = b""
    mixed: int | str = 0
    point: Point | None = None
    hidden: int = Field(0, exclude=True)
    sparse: int = Field(0, exclude_if=bool)
    rounded: Annotated[float, PlainSerializer(round)] = 0
    password: SecretStr | None = None
    stamped: Stamped | None = None
    wrapped: Wrapped | None = None


@pytest.mark.parametrize(
    ("name", "stored", "value"),
    [
        ("name", {}, RootModel[str]("nobody")),
        ("home.city", {}, "Basel"),
        ("home.city", {"home": {}}, "Bern"),
        ("home.city", {"home": {"town": "Chur", "city": "Sion"}}, "Chur"),
        ("work.city", {}, None),
        ("boss.boss.name", {"boss": {"boss": {"name": "Ida"}}}, "Ida"),
        (
            "joined",
            {"joined": "2027-01-01T00:00:00Z"},
            datetime(2027, 1, 1, 0, 0, 30, tzinfo=timezone(timedelta(seconds=30))),
        ),
        ("extras.floor", {"extras": {}}, None),
        ("scores.chess", {"scores": {"chess": 3}}, 3.0),
        ("bool:data.flags.new", {"data": {"flags": {"new": True}}}, True),
        ("pet.kind", {"pet": {"kind": "dog"}}, "dog"),
        ("pet.age", {"pet": {"kind": "dog"}}, 1),
    ],
)
def test_definition_follows_the_defaults_aliases_and_nesting_of_the_type(name, stored, value):
    assert matches(index_on(JsonCodec(User), name), json.dumps(stored).encode(), value)


def test_missing_field_without_a_constant_default_is_a_misfit():
    assert is_misfit(index_on(JsonCodec(User), "joined"), b"{}")


@pytest.mark.parametrize("alias", [AliasPath("home", "city"), AliasChoices("town", AliasPath("home", "city"))])
def test_record_that_may_have_its_field_at_a_nested_alias_is_a_misfit(alias):
    codec = JsonCodec(pydantic.create_model("Model", city=(str, Field("Bern", validation_alias=alias))))
    definition, stored = index_on(codec, "city"), b'{"home": {"city": "Chur"}}'
    assert codec.decode("key", stored).city == "Chur"
    assert is_misfit(definition, stored)
    assert matches(definition, codec.encode("key", codec.decode("key", stored)), "Chur")


def test_record_that_loads_only_with_ambiguous_aliases_is_a_misfit():
    inner = pydantic.create_model("Inner", value=(int, Field(validation_alias="other")), other=(int, 0))
    codec = JsonCodec(pydantic.create_model("Outer", inner=(inner, Field(validation_alias="older"))))
    stored = b'{"older": {"value": 1, "other": 2}}'
    assert codec.decode("key", stored).inner.value == 2
    assert is_misfit(index_on(codec, "inner.value"), stored)


@pytest.mark.parametrize(
    ("name", "error", "message"),
    [
        ("nmae", ValueError, "no field 'nmae'; instead of 'nmae', use one of: name, home"),
        ("home.town", ValueError, "instead of 'town', use one of: city"),
        ("string:name", ValueError, "choose one of: text, number"),
        ("number:name", TypeError, "omit the kind"),
        ("data", TypeError, "as in 'text:data'"),
        ("home", TypeError, "has the type model"),
        ("labels", TypeError, "has the type list"),
        ("raw", TypeError, "has the type bytes"),
        ("mixed", TypeError, "different kinds"),
        ("point.x", TypeError, "not stored as a JSON object"),
        ("hidden", TypeError, "excluded"),
        ("sparse", TypeError, "excluded"),
        ("rounded", TypeError, "serializer"),
        ("password", TypeError, "cannot be indexed"),
        ("wrapped.name", TypeError, "serializer"),
        ("stamped.at", TypeError, "ser_json_temporal"),
        (["name"], TypeError, "as a str"),
    ],
)
def test_field_that_cannot_be_indexed_is_refused(name, error, message):
    with pytest.raises(error, match=message):
        index_on(JsonCodec(User), name)


def test_node_and_collection_agree_on_the_keys_that_a_collection_writes():
    pieces = [b"a", b"#", b"%", b" ", b"%20", b"%26", b"%0a", b"|", b"|7B", b"|7E", b"{", b"}", b"\xff", "é".encode()]
    pieces += [b"%d" + b"0" * 20, b"%d1", b"%D" + b"0" * 20, b"%D" + b"9" * 20, f"%u{UUID(int=10)}".encode()]
    rests = [b"".join(each) for length in range(4) for each in product(pieces, repeat=length)]
    keys = KeyFormat("r/", hash_tag=False).decode_all([b"r/" + rest for rest in rests])
    assert [*filter(is_collection_key, rests)] == [
        rest for rest, key in zip(rests, keys, strict=True) if key is not None
    ]
