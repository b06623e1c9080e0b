"""Matches the items of a loaded list, tuple or set with their JSON.

Positions alone cannot do that. A set or a validator may have reordered or dropped the stored items, and a serializer
may write them in yet another order.
"""

import json
from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from kvbus.client.values.schema import Node, field_value, stored_key


def is_written_in_order(items: Sequence[Any], written: Sequence[Any]) -> bool:
    """Return False if the JSON has another number of items, or has the values of some field in another order."""
    if len(items) != len(written):
        return False
    pairs = [(item, each) for item, each in zip(items, written, strict=True) if each.__class__ is dict]
    for name in pairs[0][1] if pairs else ():
        held = [_scalar(item, name) for item, _ in pairs]
        shown = [_scalar(each, name) for _, each in pairs]
        if held != shown and Counter(held) == Counter(shown):
            return False
    return True


def _scalar(item: Any, name: str) -> object:
    """Return a field of a record or a mapping if JSON shows it unchanged, and otherwise None."""
    part = item.get(name) if issubclass(item.__class__, Mapping) else field_value(item, name)
    return part if isinstance(part, str | int | float) else None


def stored_items(written: list[Any], stored: list[Any], fields: Mapping[str, Node]) -> list[Any] | None:
    """Return the stored item from which each written one was loaded, or None if that is uncertain.

    ``fields`` describes the first item.
    """
    if _contains(stored, written):
        return stored
    if any(type(each) is not dict for each in (*written, *stored)):
        return None
    # Only the fields whose values the load has left unchanged identify an item.
    own_keys, stored_keys = [tuple[str, ...]()] * len(written), [tuple[str, ...]()] * len(stored)
    for name, *inner in _leaves(written[0]):
        own = [_text_at(each, [name, *inner]) for each in written]
        theirs = [_text_at(each, [stored_key(name, fields.get(name, {}), each), *inner]) for each in stored]
        if Counter(own) <= Counter(theirs):
            own_keys = [(*key, part) for key, part in zip(own_keys, own, strict=True)]
            stored_keys = [(*key, part) for key, part in zip(stored_keys, theirs, strict=True)]
    candidates = defaultdict[tuple[str, ...], list[Any]](list)
    for key, each in zip(reversed(stored_keys), reversed(stored), strict=True):
        candidates[key].append(each)
    # Items with the same key keep their order, which is certain only if they are equal.
    latest = dict(zip(own_keys, written, strict=True))
    if any(latest[key] != each for key, each in zip(own_keys, written, strict=True)):
        return None
    if any(len(candidates[key]) != count for key, count in Counter(own_keys).items()):
        return None
    return [candidates[key].pop() for key in own_keys]


def _leaves(written: Mapping[str, Any]) -> Iterator[list[str]]:
    """Yield the path to each field of a JSON object and of the objects in its fields."""
    for name, part in written.items():
        for inner in _leaves(part) if part.__class__ is dict else [list[str]()]:
            yield [name, *inner]


def _text_at(part: Any, path: list[str]) -> str:
    for name in path:
        part = part.get(name) if part.__class__ is dict else None
    return json.dumps(part)


def _contains(stored: Any, written: Any) -> bool:
    """Return whether two JSON values are equal, apart from further fields in the objects of ``stored``."""
    if type(stored) is type(written) is dict:
        return all(name in stored and _contains(stored[name], written[name]) for name in written)
    if type(stored) is type(written) is list:
        return len(stored) == len(written) and all(map(_contains, stored, written))
    return bool(stored == written)
