"""The problems of a secured cluster's access rules, which each member loads from its own ``clients.toml``."""

from __future__ import annotations

from collections.abc import Iterator
from typing import NamedTuple

from kvbus.cli.status.survey import Survey

_ROLLOUT_SECONDS = 600
"""The same threshold as in the alert KvbusAccessRulesDiffer."""


class Difference(NamedTuple):
    """The names of the members that apply each version of the rules, with the newest version first.

    The difference ``is_lasting`` if two of the versions have both been in force for longer than a rollout takes.
    """

    versions: list[list[str]]
    is_lasting: bool


def unreadable_rules(survey: Survey) -> Iterator[tuple[str, str]]:
    """Yield the name of each member that cannot load its rules, and a message."""
    for name, report in survey.reports.items():
        if report.stats.get("access_rules_unreadable"):
            message = (
                f"{name} cannot read its clients.toml or its cluster.key, so it applies its previous access rules and "
                "could not start again; correct the file that the event keys_not_read in its log names"
            )
            yield name, message


def rule_difference(survey: Survey) -> Difference | None:
    """Return how the members' rules differ, or None if they are equal. An open node reports no rules."""
    ages: dict[int, dict[str, int]] = {}
    for name, report in survey.reports.items():
        if "access_rules_digest" in report.stats:
            ages.setdefault(report.stats["access_rules_digest"], {})[name] = report.stats["access_rules_age_seconds"]
    if len(ages) < 2:
        return None
    versions = sorted(ages.values(), key=lambda members: max(members.values()))
    return Difference([list(members) for members in versions], max(versions[-2].values()) > _ROLLOUT_SECONDS)
