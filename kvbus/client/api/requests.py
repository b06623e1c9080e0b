"""Validation of the caller's arguments and construction of operations, shared by both clients."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from typing import TypeVar, cast

from kvbus.client.api.operation import Operation
from kvbus.client.api.options import (
    CAS_OPTIONS,
    DELETE_OPTIONS,
    GET_OPTIONS,
    INCREMENT_OPTIONS,
    NODE_OPTIONS,
    WRITE_OPTIONS,
    Options,
    Terms,
    bytes_only,
    terms,
    to_bytes,
)

Text = bytes | str
"""A key or a value. A ``str`` is stored as UTF-8 and is returned as ``bytes``."""

Item = tuple[Text, Text] | tuple[Text, Text, bytes | None]
"""A key, a value and optionally the context from an earlier reply."""

Items = Iterable[Item] | Mapping[str, Text] | Mapping[bytes, Text]

Asked = Mapping[str, object]
Request = TypeVar("Request", bound=Operation)
Make = Callable[[str, Terms, bytes | None, bytes | None, bytes | None], Request]
"""The constructor of the operation class that a client uses."""


def put(make: Make[Request], own: Terms, key: object, value: object, ctx: object, asked: Asked) -> Request:
    if asked:
        own = terms(own, asked, WRITE_OPTIONS, "put")
    if type(key) is not bytes or type(value) is not bytes:
        key, value = to_bytes(key, "key"), to_bytes(value, "value")
    return make("put", own, key, value, None if ctx is None else bytes_only(ctx, "ctx"))


def get(make: Make[Request], own: Terms, key: object, asked: Asked) -> Request:
    if asked:
        own = terms(own, asked, GET_OPTIONS, "get")
    return make("get", own, key if type(key) is bytes else to_bytes(key, "key"), None, None)


def delete(make: Make[Request], own: Terms, key: object, ctx: object, asked: Asked) -> Request:
    if asked:
        own = terms(own, asked, DELETE_OPTIONS, "delete")
    return make("delete", own, to_bytes(key, "key"), None, None if ctx is None else bytes_only(ctx, "ctx"))


def cas(make: Make[Request], own: Terms, key: object, value: object, rev: object, asked: Asked) -> Request:
    """Build a compare-and-swap. If ``value`` is None, the operation deletes the key."""
    agreed = terms(own, {**asked, "rev": rev}, CAS_OPTIONS | {"rev"}, "cas")
    if type(rev) is not int:
        raise TypeError("rev must be an int: the rev of an earlier reply, or 0 for a key that must not exist")
    return make("cas", agreed, to_bytes(key, "key"), None if value is None else to_bytes(value, "value"), None)


def incr(make: Make[Request], own: Terms, key: object, by: object, once: object, asked: Asked) -> Request:
    """Build an increment. ``once`` is its optional idempotency key."""
    agreed = terms(own, asked, INCREMENT_OPTIONS, "incr") if asked else own
    if type(by) is not int:
        raise TypeError(f"by must be an int, not {type(by).__name__}")
    fields: Options = (("by", by),) if by != 1 else ()
    if once is not None:
        fields += (("once", to_bytes(once, "id")),)
    return make("incr", agreed.beside(fields), to_bytes(key, "key"), None, None)


def puts(make: Make[Request], own: Terms, items: Items, asked: Asked) -> list[Request]:
    """Return a put for each item, in order."""
    agreed = terms(own, asked, WRITE_OPTIONS, "put_many") if asked else own
    if isinstance(items, Mapping):
        items = cast("Mapping[Text, Text]", items).items()
    found = list(items)
    if any(isinstance(item, str | bytes) or not 2 <= len(item) <= 3 for item in found):
        raise TypeError("an item of put_many is (key, value) or (key, value, ctx); or give a dict")
    return [put(make, agreed, item[0], item[1], item[2] if len(item) > 2 else None, {}) for item in found]


def gets(make: Make[Request], own: Terms, keys: Iterable[Text], asked: Asked) -> list[Request]:
    """Return a get for each key, in order."""
    agreed = terms(own, asked, GET_OPTIONS, "get_many") if asked else own
    return [get(make, agreed, key, {}) for key in keys]


def about_node(make: Make[Request], own: Terms, kind: str, fields: Options, asked: Asked) -> Request:
    """Build a request that has no key, such as ``ping``, ``hello``, ``topology`` or ``stats``."""
    agreed = terms(own, asked, NODE_OPTIONS, kind) if asked else own
    return make(kind, agreed.beside(fields), None, None, None)
