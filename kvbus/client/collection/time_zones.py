"""The rule that the time in a query has a zone if the records have one, and otherwise has none.

An index takes a time without a zone for UTC. ``datetime.now()`` as a bound would therefore be wrong by the offset of
the local time, unless that is UTC.
"""

import time
from collections.abc import Mapping
from datetime import datetime

from kvbus.client.collection.keys import Key
from kvbus.core.indexes.definition import Field
from kvbus.core.indexes.encoding import KINDS, MISFIT


def has_zone(field: Field, value: object) -> bool | None:
    """Return None if the rule does not apply: the value is no time of day, or the local time is UTC all year."""
    if field.kind != "time" or time.timezone == time.altzone == 0:
        return None
    if isinstance(value, str) and ":" in value and KINDS["time"](str(value)) != MISFIT:
        value = datetime.fromisoformat(value)
    return value.utcoffset() is not None if isinstance(value, datetime) else None


def require_comparable(field: Field, is_asked_with_zone: bool, samples: Mapping[Key, object]) -> None:
    """Raise ``TypeError`` unless a query's time has the form that the sampled values of a field require.

    It needs a zone if any sample has one, and otherwise must have none. Only one form is refused, so that the remedy
    works even if the records have both.
    """
    keys = {has_zone(field, value): key for key, value in samples.items()}
    if True in keys and not is_asked_with_zone:
        raise TypeError(
            f"the field {field.name} has a time zone, as in the key {keys[True]!r}, but the query's time has none; "
            "pass a time such as datetime.now(UTC), or call astimezone() on a local time"
        )
    if False in keys and True not in keys and is_asked_with_zone:
        raise TypeError(
            f"the field {field.name} has no time zone, as in the key {keys[False]!r}, but the query's time has one; "
            "convert it to the records' zone with astimezone(), and then call replace(tzinfo=None)"
        )
