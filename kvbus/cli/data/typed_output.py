"""The text and JSON forms of sets and maps in the output of commands."""

from kvbus.core.typed.values import TypedValue
from kvbus.system.byte_text import bytes_for_json, readable


def collection_of(read: object) -> TypedValue | None:
    """Return the value of a reply, a scan entry or a change if it has members or fields, and None otherwise."""
    return getattr(read, "collection", None)


def collection_json(typed: TypedValue | None) -> dict[str, object]:
    """Return ``members`` and ``fields``, if there are any. Fields are pairs, because a name may not be text."""
    if typed is None:
        return {}
    members = [bytes_for_json(member) for member in sorted(typed.members)]
    fields = [[bytes_for_json(name), bytes_for_json(value)] for name, value in sorted(typed.fields.items())]
    return {name: items for name, items in (("members", members), ("fields", fields)) if items}


def collection_text(typed: TypedValue) -> str:
    """Return one line such as ``set {a, b}`` or ``map {city: Oslo}``."""
    parts = [] if typed.value is None else [readable(typed.value)]
    if typed.members:
        parts.append(f"set {{{', '.join(map(readable, sorted(typed.members)))}}}")
    if typed.fields:
        fields = (f"{readable(name)}: {readable(value)}" for name, value in sorted(typed.fields.items()))
        parts.append(f"map {{{', '.join(fields)}}}")
    return "  |  ".join(parts)


def collection_rows(typed: TypedValue) -> list[tuple[bytes, ...]]:
    """Return a row for the plain value and for each member, and a name with a value for each field."""
    plain = [] if typed.value is None else [typed.value]
    return [*zip([*plain, *sorted(typed.members)], strict=True), *sorted(typed.fields.items())]
