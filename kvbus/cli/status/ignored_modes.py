"""The warning about a mode in a configuration file that a switch of the keyspace overrides."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import cast

from kvbus.cli.status.survey import Survey


def ignored_mode_warnings(survey: Survey) -> Iterator[str]:
    """Warn about each keyspace whose mode differs from the one in the files with which some nodes have started."""
    keyspaces = cast("Mapping[str, Mapping[str, object]]", survey.hello["keyspaces"])
    nodes: dict[tuple[str, str], list[str]] = {}
    for node, report in survey.reports.items():
        for name, in_file in cast("Mapping[str, str]", report.hello.get("ignored_modes", {})).items():
            if name in keyspaces and keyspaces[name]["mode"] != in_file:
                nodes.setdefault((name, in_file), []).append(node)
    for (name, in_file), names in nodes.items():
        mode = keyspaces[name]["mode"]
        yield (
            f'keyspace {name} has mode {mode}, and mode = "{in_file}" in the file of {", ".join(names)} is ignored, '
            f"because the keyspace was switched; to switch it to {in_file}, run kvbus keyspace apply FILE, or else "
            f'write mode = "{mode}" for the next start'
        )
