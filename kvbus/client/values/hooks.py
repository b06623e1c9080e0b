"""Fields whose values a hook replaces: ``__post_init__``, ``model_post_init`` or a model's own ``__init__``.

A hook may derive a field or only give it its first value, and the class does not declare which. The hook's value
therefore wins in puts and reads, with a warning in the log. ``modify`` keeps a stored value that a change in place has
hidden, as long as the field appears unchanged.
"""

from __future__ import annotations

import json
from collections.abc import Iterator, Sequence
from contextlib import suppress
from logging import getLogger
from typing import Any, NamedTuple, cast

from kvbus.client.values.comparison import Difference, is_equal
from kvbus.client.values.init_false import fields_filled_in_place, items_of, restore_fields
from kvbus.client.values.pydantic_json import PydanticJson

_log = getLogger("kvbus.client")
_reported: set[tuple[type, str]] = set()


class Instance(NamedTuple):
    """A model or a dataclass inside a value, and fields of its JSON. In ``path``, None stands for a position."""

    path: tuple[object, ...]
    record: object
    written: dict[str, object]


class Hidden(NamedTuple):
    """An instance that a read has returned. ``fields`` has the shown value and the stored JSON of each hidden field."""

    path: tuple[object, ...]
    record: object
    fields: dict[str, tuple[object, object]]


class Hooks:
    """Compares the values of one type with the values that its hooks leave."""

    def __init__(self, codec: PydanticJson) -> None:
        self._json = codec

    def report_put(self, value: object, loaded: object, changes: list[Difference], previous: Sequence[bytes]) -> None:
        """Report the ``changes`` that hooks have made, except in fields that are still as in ``previous``."""
        fields = [each.field for each in changes if each.field and self._json.schema.has_hook]
        if not (names := {(type(record), name) for record, name in fields} - _reported):
            return
        # The other changes are those of validators. A validator that fails without the hook prevents the report.
        try:
            by_hooks = self._json.comparison.differences(self._json.round_trip_without_hooks(value), loaded)
        except Exception:
            return
        names &= {(type(each.field[0]), each.field[1]) for each in by_hooks if each.field}
        shown = (each.record for old in previous if names for each in self._walk(self._json.load(old), json.loads(old)))
        untouched = {_state(record, name) for record in shown for kind, name in names if kind is type(record)}
        for record, name in fields:
            if (type(record), name) in names and _state(record, name) not in untouched:
                _report(type(record), name)

    def check_read(self, value: object, stored: bytes, hidden: list[Hidden] | None, *, reports: bool) -> None:
        """Report the stored fields that hooks have replaced, and add to ``hidden`` those that ``modify`` must keep."""
        unreported = reports and self._json.schema.hooked_fields - _reported
        if not (unreported or (hidden is not None and self._json.schema.hooked_fields)):
            return
        with suppress(Exception):
            if self._json.dump(value) == stored:
                return
        replaced = [(each, [*self._replaced_fields(each)]) for each in self._walk(value, json.loads(stored))]
        for instance, names in replaced if reports else ():
            for name in names:
                _report(type(instance.record), name)
        if hidden is not None and any(names for _, names in replaced):
            spares = self._walk(self._json.load(stored), json.loads(stored))
            for (instance, names), spare in zip(replaced, spares, strict=False):
                shown = {name: _field(spare.record, name) for name in names if None not in instance.path}
                in_place = fields_filled_in_place(self._json.schema, spare.record, spare.written) if shown else ()
                fields = {name: (shown[name], spare.written[name]) for name in shown if name in in_place}
                hidden.append(Hidden(instance.path, instance.record, fields))

    def keep_hidden(self, value: object, stored: bytes, hidden: list[Hidden]) -> bytes:
        """Return the JSON ``stored`` of a modified value, with each hidden field that is still as it was shown."""
        written, kept = json.loads(stored), list[tuple[Instance, str, object, object]]()
        instances = [*self._walk(value, written)]
        by_id = {id(each.record): each for each in hidden}
        surviving = {id(each.record) for each in instances if None not in each.path}
        # A record that has moved takes its fields along, so its successor at the old path is a new one.
        by_path = {each.path: each for each in hidden if id(each.record) not in surviving}
        for new in instances:
            old = by_id.get(id(new.record)) or by_path.get(new.path)
            if old and None not in new.path and type(old.record) is type(new.record):
                for name, (shown, hidden_json) in old.fields.items():
                    if name in new.written and self._are_same(shown, _field(new.record, name)):
                        kept.append((new, name, shown, new.written[name]))
                        new.written[name] = hidden_json
        if not kept:
            return stored
        # The next read shows another value if the function has changed an input of a derived field.
        read = {each.path: each.record for each in self._walk(self._json.load(_dump(written)), written)}
        for new, name, shown, own_json in kept:
            if not self._are_same(shown, _field(read.get(new.path), name)):
                new.written[name] = own_json
        return _dump(written)

    def _are_same(self, one: object, other: object) -> bool:
        return not (self._json.comparison.differences(one, other) or self._json.comparison.differences(other, one))

    def _replaced_fields(self, instance: Instance) -> Iterator[str]:
        schema, (_, record, written) = self._json.schema, instance
        for name, field in schema.records[record.__class__].fields.items():
            is_hooked = (record.__class__, name) in schema.hooked_fields
            if is_hooked and name in written and not is_equal(_field(record, name), written[name]):
                # A stored field that is invalid has never been restored.
                with suppress(Exception):
                    stored = schema.load_field(field, json.dumps(written[name]))
                    restore_fields(schema, stored, written[name])
                    if not self._are_same(stored, getattr(record, name)):
                        yield name

    def _walk(self, value: Any, written: object, path: tuple[object, ...] = ()) -> Iterator[Instance]:
        while getattr(value, "__pydantic_root_model__", False):
            value = value.root
        parts = items_of(value, written)
        if isinstance(written, dict) and (record := self._json.schema.record_of(value.__class__)):
            fields = cast("dict[str, object]", written)
            yield Instance(path, value, fields)
            parts = ((name, _field(value, name), fields.get(name)) for name in record.fields)
        for step, part, part_written in parts:
            if isinstance(part_written, list | dict):
                yield from self._walk(part, cast("object", part_written), (*path, step))


def _dump(written: object) -> bytes:
    return json.dumps(written, ensure_ascii=False, separators=(",", ":")).encode()


def _field(record: object, name: str) -> object:
    """Return a field. Reading a deprecated one as an attribute would warn."""
    return vars(record)[name] if name in getattr(record, "__dict__", ()) else getattr(record, name, None)


def _state(record: object, name: str) -> tuple[type, str, str]:
    return type(record), name, repr(_field(record, name))


def _report(kind: type, name: str) -> None:
    if (kind, name) not in _reported:
        _reported.add((kind, name))
        _log.warning(
            "the field %s of %s has the value that __post_init__, model_post_init or __init__ has set, instead of the "
            "given or stored one; if the field is derived, make it a property; if it holds state, make it an ordinary "
            "field that no such hook overwrites; exact=False turns this message off",
            name,
            kind.__name__,
        )
