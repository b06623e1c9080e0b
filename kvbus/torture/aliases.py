"""The descriptive names of themes, fault kinds and fault parameters, and the short names that they stand for.

Users may write either name. Plans and results always contain the short name, because scripts read it and because a
theme's short name seeds the generator of its plans.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping

THEME_ALIASES: Mapping[str, str] = {
    "lossy network": "lines",
    "disks and partitions": "disks and cuts",
    "power failures": "blackouts",
    "compactions": "workers",
    "staggered restarts": "swizzle",
    "mixed": "storm",
    "rebalancing": "moves",
    "rebalancing and crashes": "moves and crashes",
    "rebalancing and partitions": "moves and cuts",
    "rebalancing and lost disks": "moves and lost disks",
    "rebalancing and disks": "moves and disks",
    "dc outages": "sites",
    "dc outages and crashes": "sites and crashes",
    "lost disks and crashes": "lost disk",
}
FAULT_ALIASES: Mapping[str, str] = {
    "degrade_links": "rule",
    "hold_messages": "clog",
    "crash_in_commit": "fall_in_commit",
    "set_clock_rate": "run_clock",
    "fail_fsync": "break_disk",
    "repair_disk": "empty_disk",
    "set_weight": "weigh",
}
PARAMETER_ALIASES: Mapping[str, str] = {"directions": "ways", "reorder": "overtake"}


def descriptive_names(names: Iterable[str], aliases: Mapping[str, str]) -> str:
    """Return ``names`` as a list for a message, with the descriptive name of each one that has an alias."""
    by_short_name = {short: descriptive for descriptive, short in aliases.items()}
    return ", ".join(by_short_name.get(name, name) for name in names)
