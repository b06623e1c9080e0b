"""The models and dataclasses of a type, as pydantic's core schema describes them."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from operator import attrgetter
from typing import Any, cast

Node = Mapping[str, Any]
"""One element of a core schema."""

_RECORD_TYPES = ("model", "dataclass")
_CLASS_TYPES = (*_RECORD_TYPES, "definition-ref", "call", "named-tuple")
_FIELD_LISTS = ("model-fields", "dataclass-args", "typed-dict")
HOOKS = ("post_init", "custom_init")
NOT_SCHEMAS = ("default", "metadata", "serialization", "config", "expected")


@dataclass(frozen=True, slots=True)
class Record:
    """A pydantic model or a dataclass.

    Attributes:
        fields: The schema of each field that an instance holds.
        flat_fields: The fields that cannot hold a record, so that ``==`` finds every difference.
        flat_state: If all fields are flat, a function that returns the state of an instance for ``==``.
    """

    fields: Mapping[str, Node]
    flat_fields: frozenset[str]
    flat_state: Callable[[Any], object] | None


class Schema:
    """The facts about one type that the codec needs.

    Attributes:
        records: The models and dataclasses that the type contains.
        is_flat: Whether the type contains no record, so that ``==`` finds every difference.
        enums: The enumerations that the type declares.
        excluded_keys: The keys that a ``TypedDict`` in the type does not store.
        has_untyped_part: Whether the type accepts any JSON somewhere, as ``Any`` and a bare ``dict`` do.
        has_ambiguous_alias: Whether the alias of some field is the name of another field of the same class.
        fields_without_init: The names of the dataclass fields with ``init=False``.
        hooked_fields: The class and the name of each such field whose class has a ``__post_init__``.
        has_iterable: Whether some part has the type ``Iterable``.
        has_hook: Whether some class has a ``__post_init__``, a ``model_post_init`` or its own ``__init__``.
    """

    def __init__(self, root: Node) -> None:
        self.records: dict[type, Record] = {}
        self.is_flat = _is_flat(root)
        self.enums: set[type] = set()
        self.excluded_keys: set[str] = set()
        self.fields_without_init: set[str] = set()
        self.hooked_fields: set[tuple[type, str]] = set()
        self.has_untyped_part = self.has_ambiguous_alias = self.has_iterable = self.has_hook = False
        self._definitions: list[Node] = root.get("definitions", [])
        self._validators: dict[int, Callable[[str], object]] = {}
        self._add(root)

    def record_of(self, kind: type) -> Record | None:
        """Describe a class. A validator can return a model that the schema does not name, such as a subclass."""
        if kind not in self.records and isinstance(own := vars(kind).get("__pydantic_core_schema__"), dict):
            self._add(cast("Node", own))
        return self.records.get(kind)

    def load_field(self, field: Node, text: str) -> object:
        """Validate the JSON of one field on its own."""
        if id(field) not in self._validators:
            from pydantic_core import SchemaValidator

            validator = SchemaValidator(
                {"type": "definitions", "schema": field["schema"], "definitions": cast("Any", self._definitions)}
            )
            self._validators[id(field)] = lambda text: validator.validate_json(text, by_alias=False, by_name=True)
        return self._validators[id(field)](text)

    def _add(self, root: Node) -> None:
        for node in nodes(root):
            if node["type"] in _RECORD_TYPES:
                fields = self.records.setdefault(node["cls"], _record(node)).fields
                if node.get("post_init"):
                    self.hooked_fields |= {(node["cls"], name) for name in fields if fields[name].get("init") is False}
                self.has_hook |= any(map(node.get, HOOKS))
            elif node["type"] == "enum":
                self.enums.add(node["cls"])
            elif node["type"] == "generator":
                self.has_iterable = True
            elif node["type"] == "any":
                self.has_untyped_part = True
            elif node["type"] in _FIELD_LISTS:
                for name, field in (fields := _fields(node)).items():
                    if field.get("init") is False:
                        self.fields_without_init.add(name)
                    self.has_ambiguous_alias |= any(alias != name and alias in fields for alias in _aliases(field))
                    if node["type"] == "typed-dict" and field.get("serialization_exclude"):
                        self.excluded_keys.add(name)


def nodes(part: object) -> Iterator[Node]:
    """Yield the elements of a schema, each before those that it contains."""
    if isinstance(part, dict):
        children = cast("Node", part)
        # A mapping of field names can have the key "type" too, but its value is then a schema.
        if isinstance(children.get("type"), str):
            yield children
            children = {key: child for key, child in children.items() if key not in NOT_SCHEMAS}
        yield from nodes(list(children.values()))
    elif isinstance(part, list | tuple):
        for child in cast("list[object]", part):
            yield from nodes(child)


def _is_flat(node: Node) -> bool:
    """Return whether ``==`` finds every difference. It does not for a class whose ``__eq__`` may overlook one."""
    return not any(each["type"] in _CLASS_TYPES for each in nodes(node))


def _record(node: Node) -> Record:
    inner = node["schema"]
    if node.get("root_model"):
        fields: Mapping[str, Node] = {"root": inner}
    else:
        fields = next((_fields(each) for each in nodes(inner) if each["type"] in _FIELD_LISTS), dict[str, Node]())
    flat_fields = frozenset(name for name, field in fields.items() if _is_flat(field))
    if not fields or not _is_flat(inner) or node.get("config", {}).get("extra_fields_behavior") == "allow":
        return Record(fields, flat_fields, None)
    # Reading a model's deprecated field as an attribute would warn.
    return Record(fields, flat_fields, vars if node["type"] == "model" else attrgetter(*fields))


def _fields(node: Node) -> Mapping[str, Node]:
    if node["type"] == "dataclass-args":
        return {field["name"]: field for field in node["fields"] if not field.get("init_only")}
    return cast("Mapping[str, Node]", node["fields"])


def _aliases(field: Node) -> list[object]:
    """Return the keys at which pydantic looks for a field. An alias is a key, a path, or a list of paths."""
    alias: str | list[Any] = field.get("validation_alias") or []
    if isinstance(alias, str):
        return [alias]
    return [path[0] for path in alias] if alias and isinstance(alias[0], list) else alias[:1]
