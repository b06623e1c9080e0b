"""Restores the dataclass fields with ``init=False``, which pydantic writes but ignores when it reads."""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import MISSING
from typing import Any, cast

from kvbus.client.values.schema import Schema


def restore_fields(schema: Schema, loaded: Any, written: object) -> None:
    """Set those fields at any depth of ``loaded``. ``written`` is the parsed JSON from which it was loaded."""
    if getattr(loaded, "__pydantic_root_model__", False):
        restore_fields(schema, loaded.root, written)
    elif isinstance(written, list) and isinstance(loaded, Sequence):
        for item, written_item in zip(cast("Sequence[object]", loaded), cast("list[object]", written), strict=False):
            restore_fields(schema, item, written_item)
    elif isinstance(written, dict):
        _restore_in_object(schema, loaded, cast("dict[str, object]", written))


def _restore_in_object(schema: Schema, loaded: Any, written: dict[str, object]) -> None:
    if record := schema.record_of(loaded.__class__):
        for name, field in record.fields.items():
            if name in written and field.get("init") is False and not _is_computed(loaded, name):
                # Earlier releases stored such a field without validating it. An invalid one keeps its default.
                with suppress(ValueError):
                    object.__setattr__(loaded, name, schema.load_field(field, json.dumps(written[name])))
            if isinstance(written.get(name), list | dict):
                restore_fields(
                    schema, getattr(loaded, "__dict__", {}).get(name) or getattr(loaded, name, None), written[name]
                )
    elif isinstance(loaded, Mapping):
        # The keys of a ``TypedDict`` may come in another order. Other keys keep their order, but may be converted.
        for (key, item), in_order in zip(cast("Mapping[Any, object]", loaded).items(), written.values(), strict=False):
            restore_fields(schema, item, written.get(key, in_order))


def _is_computed(instance: Any, name: str) -> bool:
    """Return whether ``__post_init__`` has set a field. The stored value of a derived field may be out of date."""
    field = instance.__dataclass_fields__[name]
    if not hasattr(instance, "__post_init__") or field.default_factory is not MISSING:
        return False
    return bool(getattr(instance, name, MISSING) != field.default)
