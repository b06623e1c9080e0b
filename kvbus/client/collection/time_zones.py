"""The rule that a time with a zone is not compared with one that has none.

An index takes a time without a zone for UTC. ``datetime.now()`` as a bound would therefore be wrong by the offset of
the local time, unless that is UTC.
"""

import time
from datetime import datetime

from kvbus.core.indexes.definition import Field
from kvbus.core.indexes.encoding import KINDS, MISFIT


def has_zone(field: Field, value: object) -> bool | None:
    """Return None if the rule does not apply: the value is no time of day, or the local time is UTC all year."""
    if field.kind != "time" or time.timezone == time.altzone == 0:
        return None
    if isinstance(value, str) and ":" in value and KINDS["time"](str(value)) != MISFIT:
        value = datetime.fromisoformat(value)
    return value.utcoffset() is not None if isinstance(value, datetime) else None


def require_comparable(field: Field, asked: object, loaded: object) -> None:
    """Raise ``TypeError`` if only one of a query's value and a record's value has a zone."""
    match has_zone(field, asked), has_zone(field, loaded):
        case False, True:
            raise TypeError(
                f"the field {field.name} has a time zone, but the query's time has none; pass a time such as "
                "datetime.now(UTC), or call astimezone() on a local time"
            )
        case True, False:
            raise TypeError(
                f"the field {field.name} has no time zone in some records, but the query's time has one; convert it to "
                "the records' zone with astimezone(), and then call replace(tzinfo=None)"
            )
        case _:
            pass
