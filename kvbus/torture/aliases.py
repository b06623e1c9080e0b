"""The aliases of themes, fault kinds and fault parameters, which saved plans and ``--theme`` may contain."""

from __future__ import annotations

from collections.abc import Mapping

ALIASES: Mapping[str, str] = {
    # Themes
    "lines": "lossy network",
    "disks and cuts": "disks and partitions",
    "blackouts": "power failures",
    "workers": "compactions",
    "swizzle": "staggered restarts",
    "storm": "mixed",
    "moves": "rebalancing",
    "moves and crashes": "rebalancing and crashes",
    "moves and cuts": "rebalancing and partitions",
    "moves and lost disks": "rebalancing and lost disks",
    "moves and disks": "rebalancing and disks",
    "sites": "dc outages",
    "sites and crashes": "dc outages and crashes",
    "lost disk": "lost disks and crashes",
    # Fault kinds
    "rule": "degrade_links",
    "clog": "hold_messages",
    "fall_in_commit": "crash_in_commit",
    "run_clock": "set_clock_rate",
    "break_disk": "fail_fsync",
    "empty_disk": "repair_disk",
    "weigh": "set_weight",
    # Fault parameters
    "ways": "directions",
    "overtake": "reorder",
}


def canonical(name: str) -> str:
    """Return the name that an alias stands for. Any other name is returned unchanged."""
    return ALIASES.get(name, name)
