"""Generated models and dataclasses with hooks, validators, serializers, aliases and nesting."""

import dataclasses
import json
import warnings
from copy import copy, deepcopy
from datetime import UTC, datetime
from enum import Enum
from functools import partial
from itertools import count
from typing import Annotated, Literal

import pydantic
import pytest
from hypothesis import event, given, settings
from hypothesis import strategies as st
from pydantic import AfterValidator, BaseModel, BeforeValidator, Field, PlainSerializer, SecretStr, model_validator

from kvbus import InvalidValue
from kvbus.client.values.json_codec import JsonCodec

NAMES = ("a", "b", "c", "type")
NOON = datetime(2030, 1, 1, 12, tzinfo=UTC)
Colour = Enum("Colour", "RED BLUE")
STABLE = [
    (int, (0, 1, -(2**70))),
    (str, ("", "1", "é")),
    (float, (0.5, 1e300)),
    (bool, (False, True)),
    (bytes, (b"", b"a")),
    (Colour, tuple(Colour)),
    (datetime, (NOON, NOON.replace(tzinfo=None))),
    (Literal["x", "y"], ("x", "y")),
    (Annotated[str, AfterValidator(str.lower)], ("a", "b")),
]
CHANGING = [
    (Annotated[str, AfterValidator(str.lower)], ("a", "A")),
    (Annotated[int, BeforeValidator(lambda number: min(number, 9))], (9, 10)),
    (Annotated[float, PlainSerializer(lambda number: round(number, 1))], (0.5, 0.55)),
    (Annotated[str | None, AfterValidator(lambda text: text or None)], (None, "")),
    (SecretStr, (SecretStr(""), SecretStr("made-up"))),
]


class Types:
    """Generates a type and a function that makes its values. Only ``lossy`` types have values that would change."""

    def __init__(self, rng, lossy):
        self.rng, self.lossy = rng, lossy

    def any_type(self, depth):
        kinds = [self.scalar, self.container, self.record, self.record] + [self.union] * self.lossy
        return self.rng.choice(kinds)(depth - 1) if depth > 0 else self.scalar(0)

    def scalar(self, _depth):
        kind, values = self.rng.choice(STABLE + CHANGING * self.lossy)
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
        (first, make_first), (second, make_second) = self.record(depth), self.any_type(depth)
        return first | second, lambda: make_first() if self.rng.random() < 0.5 else make_second()

    def record(self, depth):
        fields = {name: self.any_type(depth) for name in self.rng.sample(NAMES, self.rng.randint(1, 3))}
        build, has_hook = self.rng.choice([self.model, self.dataclass]), self.rng.random() < 0.4
        kind = actual = build(fields | ({"derived": (int, lambda: 0)} if has_hook else {}), None)
        if self.lossy and self.rng.random() < 0.05:
            added = {"added": self.scalar(0)}
            actual, fields = build(added, kind), fields | added

        def make():
            value = actual.model_construct() if issubclass(actual, BaseModel) else object.__new__(actual)
            vars(value).update({name: make_field() for name, (_, make_field) in fields.items()})
            if has_hook:
                vars(value)["derived"] = self.rng.choice([7, 7, 8] if self.lossy else [7])
            return value

        return kind, make

    def model(self, fields, base):
        # An alias can be the name of another field.
        aliases = self.rng.sample([*NAMES, "x", "y"] if self.lossy else ["w", "x", "y", "z"], len(fields))
        body = {"__annotations__": {name: kind for name, (kind, _) in fields.items()}, "__module__": __name__}
        for (name, (_, make)), alias in zip(fields.items(), aliases, strict=True):
            body[name] = Field(alias=self.rng.choice([alias, None]), **self.default(make))
        if "derived" in fields:
            hooks = [("model_post_init", derive), ("check", model_validator(mode="after")(check))]
            body.update([self.rng.choice(hooks)])
        return type("Model", (base or BaseModel,), body)

    def dataclass(self, fields, base):
        definitions = []
        for name, (kind, make) in fields.items():
            default = self.default(make)
            is_argument = self.rng.random() < 0.6 or not (default or (name == "derived" and self.lossy))
            definitions.append((name, kind, dataclasses.field(init=is_argument, **default)))
        hooks = {"__post_init__": derive} if "derived" in fields else {}
        kind = dataclasses.make_dataclass(
            "Data", definitions, bases=(base,) * bool(base), namespace=hooks, kw_only=True
        )
        return pydantic.dataclasses.dataclass(kind, kw_only=True) if self.rng.random() < 0.2 else kind

    def default(self, make):
        return {"default_factory": partial(copy, make())} if self.rng.random() < 0.5 else {}


def derive(record, _context=None):
    record.derived = 7


def check(record):
    derive(record)
    return record


def generate(rng, lossy):
    with warnings.catch_warnings(action="ignore", category=UserWarning):
        kind, make = Types(rng, lossy).record(2)
        return JsonCodec(kind), JsonCodec(kind, exact=False), make


def round_trip(codec, value):
    try:
        return codec.decode("a", codec.encode("a", value))
    except InvalidValue:
        return None


@settings(max_examples=150, deadline=None)
@given(st.randoms(use_true_random=True), st.booleans())
def test_a_value_is_stored_exactly_if_it_comes_back_equal(rng, lossy):
    exact, inexact, make = generate(rng, lossy)
    for value in (make() for _ in range(4)):
        is_equal = round_trip(inexact, value) == value
        event(f"equal: {is_equal}")
        assert is_equal or lossy
        assert round_trip(exact, value) == (value if is_equal else None)


def places(value, written, in_lists=()):
    """Yield each record with its JSON object and the JSON lists around it."""
    if isinstance(value, BaseModel) or dataclasses.is_dataclass(value):
        for name, part in sorted(vars(value).items()):
            yield from places(part, written[name], in_lists)
        yield value, written, in_lists
    elif isinstance(value, dict):
        for key, part in value.items():
            yield from places(part, written[str(key)], in_lists)
    elif isinstance(value, list | tuple):
        for part, part_written in zip(value, written, strict=True):
            yield from places(part, part_written, (*in_lists, written))


def of_newer_program(codec, value, rng):
    """Return a value's JSON with some aliases, and with a field whose number is the position of each record."""
    written, numbers = json.loads(codec.encode("a", value)), count()
    records = [*places(value, written)]
    # A read looks for no aliases inside a field with ``init=False``.
    reads_aliases = all(
        each.init for record, _, _ in records for each in getattr(record, "__dataclass_fields__", {}).values()
    )
    for record, fields, in_lists in records:
        fields["newer"] = next(numbers)
        for name, field in getattr(type(record), "model_fields", {}).items():
            if field.alias and reads_aliases and not in_lists and rng.random() < 0.5:
                fields[field.alias] = fields.pop(name)
    return json.dumps(written).encode()


@settings(max_examples=150, deadline=None)
@given(st.randoms(use_true_random=True))
def test_modify_keeps_each_unknown_field_or_refuses_the_copy_of_a_changed_list(rng):
    codec, _, make = generate(rng, lossy=False)
    value = codec.decode("a", stored := of_newer_program(codec, make(), rng))
    objects = codec.find_unknown("a", [value], [stored])
    before = [*places(value, json.loads(codec.encode("a", value)))]
    texts = [(record, name) for record, _, _ in before for name, part in vars(record).items() if part in ("", "é", "a")]
    if texts:
        record, name = rng.choice(texts)
        vars(record)[name] = "changed"
    value = rng.choice([copy, deepcopy, lambda same: same])(value)

    expected = json.loads(codec.encode("a", value))
    after = [*places(value, expected)]
    is_replaced = any(old[0] is not new[0] and old[2] != new[2] for old, new in zip(before, after, strict=True))
    event(f"an item of a changed list is a copy: {is_replaced}")
    if is_replaced:
        with pytest.raises(InvalidValue, match="'newer'"):
            codec.encode("a", value, objects)
        return
    for number, (_, fields, _) in enumerate(after):
        fields["newer"] = number
    result = codec.encode("a", value, objects)
    assert json.loads(result) == expected
    assert codec.decode("a", result) == value
