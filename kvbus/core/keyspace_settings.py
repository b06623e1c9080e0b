"""The table of the keyspace settings that do not belong to a mode.

The configuration file, the topology document, the feature gate, ``kvbus keyspace apply``, dumps and backups all derive
their lists of settings from ``SETTINGS``. The settings that a mode may accept are in :mod:`kvbus.core.capabilities`.
Source: CONTRIBUTING.md, "Adding a keyspace setting".
"""

from collections.abc import Mapping
from typing import Any, NamedTuple, cast

from kvbus.core.history import HISTORY_MS, MAX_HISTORY_MS
from kvbus.core.keyspace import MAX_QUOTA_BYTES, MAX_VALUE_BYTES
from kvbus.core.placement.tags import PLACEMENTS

SettingValues = tuple[str, ...] | tuple[bool, ...] | range
_FLAG = (False, True)


class Setting(NamedTuple):
    """A field of ``Keyspace`` that an operator sets. Its name is also the name of the feature that gates it.

    Attributes:
        values: The allowed values. The first one is the default, which describes versions without the setting.
        option: The option of ``kvbus keyspace add``.
        is_permanent: Whether the value is fixed when the keyspace is added. The other settings are numeric limits.
    """

    values: SettingValues
    option: str
    is_permanent: bool = False


SETTINGS: Mapping[str, Setting] = {
    "placement": Setting(PLACEMENTS, "--placement", is_permanent=True),
    "typed": Setting(_FLAG, "--typed", is_permanent=True),
    "value_bytes": Setting(range(MAX_VALUE_BYTES + 1), "--value-bytes"),
    "quota_bytes": Setting(range(MAX_QUOTA_BYTES + 1), "--quota"),
    HISTORY_MS: Setting(range(MAX_HISTORY_MS + 1), "--history-ms"),
}
PERMANENT_SETTINGS = tuple(name for name, setting in SETTINGS.items() if setting.is_permanent)
LIMIT_SETTINGS = tuple(name for name, setting in SETTINGS.items() if not setting.is_permanent)


def non_default_settings(keyspace: object) -> dict[str, Any]:
    """Return the settings that differ from their defaults. Only those are sent and stored.

    ``keyspace`` has the settings as attributes, or is a mapping that may omit the defaults.
    """
    if isinstance(keyspace, Mapping):
        fields = cast("Mapping[str, object]", keyspace)
    else:
        fields = {name: getattr(keyspace, name) for name in SETTINGS}
    return {name: fields[name] for name, each in SETTINGS.items() if name in fields and fields[name] != each.values[0]}


def higher_limits(source: object, target: object) -> dict[str, int]:
    """Return the limits of the keyspace ``source`` that the keyspace ``target`` lacks or sets lower."""
    wanted, current = non_default_settings(source), non_default_settings(target)
    limits = {name: limit for name in LIMIT_SETTINGS if isinstance(limit := wanted.get(name), int)}
    return {name: limit for name, limit in limits.items() if limit > current.get(name, 0)}


def option_words(settings: Mapping[str, object]) -> list[str]:
    """Return the options of ``kvbus keyspace`` that set ``settings``, which may include a mode and its settings."""
    words: list[str] = []
    for name, value in settings.items():
        setting = SETTINGS.get(name)
        option = f"--{name}" if setting is None else setting.option
        is_flag = setting is not None and setting.values == _FLAG
        words += [option] if is_flag else [option, str(value)]
    return words
