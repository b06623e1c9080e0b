"""The indexes of the keyspaces, with their size and progress in the members' statistics."""

from collections.abc import Sequence
from typing import NamedTuple

from kvbus.cli.output import table
from kvbus.cli.status.keyspace_sizes import stored_text
from kvbus.cli.status.survey import Survey
from kvbus.core.indexes.definition import Definition, definition_of
from kvbus.core.metrics import stat_name
from kvbus.system.byte_text import readable


class IndexReport(NamedTuple):
    """An index, its size on all nodes, and the progress of the slowest node. Both are None if no node reports them."""

    keyspace: str
    definition: Definition
    stored_bytes: int | None
    built_percent: int | None

    def as_map(self) -> dict[str, object]:
        return {
            "keyspace": self.keyspace,
            "id": self.definition.id,
            "definition": self.definition.text,
            "stored_bytes": self.stored_bytes,
            "built_percent": self.built_percent,
        }

    def cells(self) -> list[str]:
        definition = self.definition
        fields = ["tag"] * definition.per_tag + [f"{field.kind}:{field.name}" for field in definition.fields]
        return [
            self.keyspace,
            definition.id,
            readable(definition.prefix),
            readable(", ".join(fields).encode(errors="replace")),
            "–" if self.stored_bytes is None else stored_text(self.stored_bytes),
            "–" if self.built_percent is None else f"{self.built_percent}%",
        ]


def index_reports(survey: Survey) -> list[IndexReport]:
    return [
        _report(survey, name, definition_of(text))
        for name, keyspace in survey.facts.keyspaces.items()
        for text in keyspace.indexes
    ]


def _report(survey: Survey, keyspace: str, definition: Definition) -> IndexReport:
    size, built = (stat_name(keyspace, f"index_{definition.id}_{figure}") for figure in ("kib", "built_percent"))
    if not (stats := [report.stats for report in survey.reports.values() if size in report.stats]):
        return IndexReport(keyspace, definition, None, None)
    return IndexReport(
        keyspace, definition, sum(each[size] for each in stats) << 10, min(each[built] for each in stats)
    )


def draw_indexes(reports: Sequence[IndexReport]) -> None:
    headings = ["keyspace", "index", "prefix", "fields", "stored", "built"]
    table(headings, [report.cells() for report in reports], wrapped=["prefix", "fields"])
