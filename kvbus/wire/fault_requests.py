"""Parsing and validation of fault-injection requests. Source: ADMIN_PROTOCOL.md, "Fault injection"."""

from collections.abc import Mapping, Sequence
from functools import partial
from typing import Literal, NamedTuple, cast

from kvbus.core.faults.link_rules import KINDS, PARTITION, Rule
from kvbus.core.faults.partition_spec import LinkDirection, parse_partition
from kvbus.errors import BadRequest, ConfigError
from kvbus.wire import request_fields

_MAX_TEXT = 4096

End = Literal["sender", "receiver"]
ENDS: tuple[End, ...] = ("sender", "receiver")


class FaultRequest(NamedTuple):
    """The rules to install, one per link direction, and the ends of the links at which they apply."""

    rules: Sequence[tuple[LinkDirection, Rule]]
    ends: tuple[End, ...]


def parse_fault_request(op: str, fields: Mapping[str, object], names: Sequence[str]) -> FaultRequest:
    """Parse an ``admin.partition`` or ``admin.fault`` request. ``names`` lists the cluster's nodes.

    Raises:
        BadRequest: A field is missing or invalid.
    """
    assert op in ("admin.partition", "admin.fault"), f"{op} has no handler"
    is_partition = op == "admin.partition"
    kind = PARTITION if is_partition else _kind(fields)
    ends = ENDS if is_partition else (_end(fields),)
    chance = fields.get("chance")
    if chance is not None and type(chance) not in (int, float):
        raise BadRequest("chance must be a number above 0 and at most 1, such as 0.3")
    probability = 1.0 if chance is None else float(cast("float", chance))
    rule = partial(
        Rule, kind=kind, chance=probability, ms=_integer(fields, "ms"), jitter_ms=_integer(fields, "jitter_ms")
    )
    try:
        written = _directions(fields, names)
        return FaultRequest([(direction, rule(sides=text)) for direction, text in written], ends)
    except ConfigError as error:
        raise BadRequest(str(error)) from error


def rule_map(direction: LinkDirection, rule: Rule, *, at: End, lost: int, held_bytes: int) -> dict[str, object]:
    """Return an active rule in the form in which it appears in replies."""
    return {
        "from": direction[0],
        "to": direction[1],
        "kind": rule.kind,
        "chance": rule.chance,
        "ms": rule.ms,
        "jitter_ms": rule.jitter_ms,
        "sides": rule.sides,
        "at": at,
        "lost": lost,
        "held_bytes": held_bytes,
    }


def _directions(fields: Mapping[str, object], names: Sequence[str]) -> list[tuple[LinkDirection, str]]:
    """Return the link directions that the request selects, each with its display text."""
    sides, directions = fields.get("sides"), fields.get("ways")
    if (sides is None) == (directions is None):
        raise BadRequest('send either sides, such as "n1 | n2,n3", or ways, such as [["n1", "n2"]]')
    if sides is not None:
        if type(sides) is not str or len(sides) > _MAX_TEXT:
            raise BadRequest(f'sides must be text of at most {_MAX_TEXT} characters, such as "n1 | n2,n3"')
        text = " ".join(sides.split())
        return [(direction, text) for direction in parse_partition(text, names)]
    if type(directions) is not list or not directions:
        raise BadRequest('ways must be an array of pairs, such as [["n1", "n2"]]')
    return [
        (direction, f"{direction[0]} -> {direction[1]}")
        for direction in (_direction(each, names) for each in cast("list[object]", directions))
    ]


def _direction(value: object, names: Sequence[str]) -> LinkDirection:
    pair = cast("list[object]", value) if type(value) is list else []
    if len(pair) != 2 or pair[0] == pair[1]:
        raise BadRequest('each of ways must be a pair of two nodes, sender and receiver, such as ["n1", "n2"]')
    for name in pair:
        if name not in names:
            raise BadRequest(f"no node {request_fields.clipped(name)}; there are: {', '.join(names)}")
    return str(pair[0]), str(pair[1])


def _end(fields: Mapping[str, object]) -> End:
    value = fields.get("at")
    for end in ENDS:
        if (value or "sender") == end:
            return end
    raise BadRequest('at must be "sender" or "receiver"')


def _kind(fields: Mapping[str, object]) -> str:
    value = fields.get("kind")
    for kind in KINDS:
        if value == kind:
            return kind
    raise BadRequest(f"kind must be one of {', '.join(KINDS)}")


def _integer(fields: Mapping[str, object], name: str) -> int:
    value = fields.get(name)
    if value is None:
        return 0
    if type(value) is not int:
        raise BadRequest(f"{name} must be an unsigned integer")
    return value
