"""Options that several commands share."""

from typing import Annotated

import typer

from kvbus.cli.output import Output, note_deadline_option
from kvbus.core.quorum import LEVELS

_QUORUM = "Quorum"


def _level(given: str | None) -> str | None:
    if given is not None and given not in LEVELS:
        raise typer.BadParameter(f"must be one of {', '.join(LEVELS)}, not {given!r}")
    return given


def _key(context: typer.Context, given: str) -> str:
    # With --parts, the argument is a collection's prefix, which may be empty.
    if not given and context.params.get("parts") is None:
        raise typer.BadParameter("must have at least one byte")
    return given


OutputOption = Annotated[Output, typer.Option("--output", "-o", description="Output format.")]
ValueOutputOption = Annotated[
    Output | None,
    typer.Option(
        "--output",
        "-o",
        description="Output format. By default, a terminal gets a table and a pipe or file gets only the value.",
    ),
]
KeyspaceOption = Annotated[str, typer.Option("--ks", "--keyspace", description="Keyspace to use.", metavar="KEYSPACE")]
ReadQuorumOption = Annotated[
    int | None,
    typer.Option("--r", ge=1, le=255, description="Number of replicas that must respond.", rich_help_panel=_QUORUM),
]
WriteQuorumOption = Annotated[
    int | None,
    typer.Option(
        "--w", ge=1, le=255, description="Number of replicas that must store the write.", rich_help_panel=_QUORUM
    ),
]
ReadPrimariesOption = Annotated[
    int | None,
    typer.Option(
        "--pr",
        ge=1,
        le=255,
        description="Like --r, but do not count fallback nodes that stand in for an unreachable replica.",
        rich_help_panel=_QUORUM,
    ),
]
WritePrimariesOption = Annotated[
    int | None,
    typer.Option(
        "--pw",
        ge=1,
        le=255,
        description="Like --w, but do not count fallback nodes that stand in for an unreachable replica.",
        rich_help_panel=_QUORUM,
    ),
]
LevelOption = Annotated[
    str | None,
    typer.Option(
        "--cl",
        description=f"Consistency level, instead of a number: {', '.join(LEVELS)}.",
        callback=_level,
        rich_help_panel=_QUORUM,
    ),
]
ContextOption = Annotated[
    str | None,
    typer.Option(
        "--ctx",
        metavar="HEX",
        description="Context from an earlier get. Versions written since then are kept.",
    ),
]
DeleteContextOption = Annotated[
    str | None,
    typer.Option(
        "--ctx",
        metavar="HEX",
        description="Context from an earlier get. Only the versions it covers are deleted.",
    ),
]
TtlOption = Annotated[
    int | None, typer.Option("--ttl-ms", ge=1, le=1 << 46, description="Expire the value after this many milliseconds.")
]
DeadlineOption = Annotated[
    int,
    typer.Option(
        "--deadline-ms", ge=1, le=600_000, description="Request timeout in milliseconds.", callback=note_deadline_option
    ),
]
ReceiptOption = Annotated[
    bool, typer.Option("--receipt", description="Show which replicas responded and the resulting guarantee.")
]
StaleOption = Annotated[
    bool, typer.Option("--stale", description="Allow a stale read from any replica (CP keyspaces).")
]
DebugOption = Annotated[
    bool,
    typer.Option("--debug", description="Show the context (the token for --ctx) and the writes that it covers."),
]
EngineOption = Annotated[
    str,
    typer.Option(
        "--engine",
        metavar="ENGINE",
        description="Storage engine that wrote the files, as named in the node's configuration.",
    ),
]
KeyArgument = Annotated[
    str, typer.Argument(metavar="KEY", description="The key, stored as UTF-8.", callback=_key, show_default=False)
]
TagOption = Annotated[
    str | None,
    typer.Option(
        metavar="TAG",
        description="Select the keys with this hash tag in all collections, such as acme, or '[42]' for an integer.",
    ),
]
PartsOption = Annotated[
    str | None,
    typer.Option(
        "--parts",
        metavar="JSON",
        is_eager=True,
        description="""The parts of a collection's key, such as '["acme", 88]'. The first argument is then the """
        """collection's prefix. A UUID is {"uuid": "…"}, and a string key is a JSON string.""",
    ),
]
HashTagOption = Annotated[
    bool | None,
    typer.Option(
        "--hash-tag/--no-hash-tag",
        description="With --parts, whether the collection has a hash tag. By default, its existing keys decide, or "
        "else the keyspace's placement.",
    ),
]

DEFAULT_DEADLINE_MS = 5000
