"""The sizes of the keyspaces in the members' statistics, and the warnings about their quotas."""

from collections.abc import Iterator, Mapping
from typing import NamedTuple, cast

from kvbus.cli.output import size_text
from kvbus.cli.status.survey import Survey
from kvbus.core.metrics import stat_name

SIZE_HEADINGS = ("stored", "largest node", "quota")
_MAX_QUOTA_USAGE = 0.8
"""The same threshold as in the alert KvbusQuotaFilling."""
_MIN_MEASURED_BYTES = 10_000
"""A node counts whole blocks of its tables, so it may report 0 for a smaller keyspace."""


class KeyspaceSize(NamedTuple):
    """The size of a keyspace on each node that reports one, and its quota, which is 0 if it has none."""

    by_node: Mapping[str, int]
    quota_bytes: int

    def as_map(self) -> dict[str, object]:
        """Return the fields for JSON. Both are None if no node reports a size."""
        sizes = self.by_node.values()
        return {"stored_bytes": sum(sizes) if sizes else None, "largest_node_bytes": max(sizes, default=None)}

    def cells(self) -> list[str]:
        """Return the cells below ``SIZE_HEADINGS``."""
        sizes = self.by_node.values()
        stored = [stored_text(sum(sizes)), stored_text(max(sizes))] if sizes else ["–", "–"]
        return [*stored, size_text(self.quota_bytes) if self.quota_bytes else "none"]


def stored_text(size_bytes: int) -> str:
    """Format the estimated size of a keyspace, without suggesting that a small one is empty."""
    return size_text(size_bytes) if size_bytes >= _MIN_MEASURED_BYTES else f"< {_MIN_MEASURED_BYTES // 1000} kB"


def keyspace_size(survey: Survey, name: str, settings: Mapping[str, object]) -> KeyspaceSize:
    """Return the size of the keyspace ``name``, which has these settings in a reply to ``hello``."""
    stat = stat_name(name, "stored_kib")
    by_node = {node: report.stats[stat] << 10 for node, report in survey.reports.items() if stat in report.stats}
    return KeyspaceSize(by_node, cast("int", settings.get("quota_bytes", 0)))


def history_size(survey: Survey, name: str) -> dict[str, int]:
    """Return the fields for JSON that describe a keyspace's history, or nothing if no node reports one."""
    size, age = stat_name(name, "history_kib"), stat_name(name, "history_age_s")
    if not (stats := [report.stats for report in survey.reports.values() if size in report.stats]):
        return {}
    return {"history_bytes": sum(each[size] for each in stats) << 10, "history_age_s": max(each[age] for each in stats)}


def quota_warnings(survey: Survey) -> Iterator[str]:
    """Warn about the keyspaces that are near their quotas or above them. The cluster is still healthy."""
    for name, keyspace in survey.facts.keyspaces.items():
        by_node, quota_bytes = keyspace_size(survey, name, keyspace.settings)
        if not quota_bytes:
            continue
        stat = stat_name(name, "quota_kib")
        if lacking := [node for node, report in survey.reports.items() if report.stats and stat not in report.stats]:
            yield (
                f"the quota of keyspace {name} is not enforced on {', '.join(lacking)}; check the version, the storage "
                "engine and the configuration file there"
            )
        size_bytes, node = max(((size, node) for node, size in by_node.items() if node not in lacking), default=(0, ""))
        if size_bytes > quota_bytes * _MAX_QUOTA_USAGE:
            effect = "so it refuses new data" if size_bytes > quota_bytes else "and refuses new data above 100%"
            yield (
                f"keyspace {name} uses {size_bytes / quota_bytes:.0%} of its quota of {size_text(quota_bytes)} on "
                f"{node}, {effect}; delete keys, or run kvbus keyspace set {name} --quota SIZE"
            )
