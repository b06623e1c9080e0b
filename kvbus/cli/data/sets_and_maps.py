"""The commands for sets and maps: ``kvbus add``, ``remove``, ``members``, ``set-fields`` and ``fields``."""

from typing import Annotated

import typer

from kvbus.cli.cluster_options import FROM_ENVIRONMENT, ClusterOptions
from kvbus.cli.connection import connected
from kvbus.cli.data.typed_output import collection_json, collection_rows
from kvbus.cli.data_arguments import argument_bytes
from kvbus.cli.options import (
    DEFAULT_DEADLINE_MS,
    DeadlineOption,
    KeyArgument,
    KeyspaceOption,
    LevelOption,
    OutputOption,
    ReadPrimariesOption,
    ReadQuorumOption,
    StaleOption,
    TtlOption,
    WritePrimariesOption,
    WriteQuorumOption,
)
from kvbus.cli.output import (
    DEGRADED_WRITE,
    EXIT_NOT_FOUND,
    Output,
    print_json,
    print_rows,
    print_stderr,
    report_errors,
    say,
)
from kvbus.client import UpdateReply
from kvbus.core.keyspace import DEFAULT_KEYSPACE
from kvbus.core.typed.values import TypedValue
from kvbus.system.byte_text import bytes_for_json, readable

MembersArgument = Annotated[list[str], typer.Argument(metavar="MEMBER...", description="One or more members.")]


def add(
    key: KeyArgument,
    given: MembersArgument,
    cluster: ClusterOptions = FROM_ENVIRONMENT,
    ks: KeyspaceOption = DEFAULT_KEYSPACE,
    w: WriteQuorumOption = None,
    pw: WritePrimariesOption = None,
    cl: LevelOption = None,
    ttl_ms: TtlOption = None,
    deadline_ms: DeadlineOption = DEFAULT_DEADLINE_MS,
    output: OutputOption = Output.TABLE,
) -> None:
    """Add members to a set.

    This command requires a typed keyspace. Without --ttl-ms, the key keeps its TTL.
    """
    with report_errors(output), connected(cluster, ks) as connection:
        reply = connection.client.add(
            argument_bytes(key), *map(argument_bytes, given), w=w, pw=pw, cl=cl, ttl_ms=ttl_ms, deadline_ms=deadline_ms
        )
    _print_update(key, reply, f"added {_count(reply.added, 'member')} to", output)


def remove(
    key: KeyArgument,
    given: MembersArgument,
    cluster: ClusterOptions = FROM_ENVIRONMENT,
    ks: KeyspaceOption = DEFAULT_KEYSPACE,
    w: WriteQuorumOption = None,
    pw: WritePrimariesOption = None,
    cl: LevelOption = None,
    ttl_ms: TtlOption = None,
    deadline_ms: DeadlineOption = DEFAULT_DEADLINE_MS,
    output: OutputOption = Output.TABLE,
) -> None:
    """Remove members from a set.

    This command requires a typed keyspace. To remove a whole key, use kvbus delete.
    """
    with report_errors(output), connected(cluster, ks) as connection:
        reply = connection.client.remove(
            argument_bytes(key), *map(argument_bytes, given), w=w, pw=pw, cl=cl, ttl_ms=ttl_ms, deadline_ms=deadline_ms
        )
    _print_update(key, reply, f"removed {_count(reply.removed, 'member')} from", output)


def set_fields(
    key: KeyArgument,
    given: Annotated[
        list[str] | None,
        typer.Argument(metavar="[NAME=VALUE]...", description="Fields to set. A name ends at the first =."),
    ] = None,
    removed: Annotated[
        list[str] | None,
        typer.Option("--remove", metavar="NAME", description="Remove a field. You can repeat this option."),
    ] = None,
    cluster: ClusterOptions = FROM_ENVIRONMENT,
    ks: KeyspaceOption = DEFAULT_KEYSPACE,
    w: WriteQuorumOption = None,
    pw: WritePrimariesOption = None,
    cl: LevelOption = None,
    ttl_ms: TtlOption = None,
    deadline_ms: DeadlineOption = DEFAULT_DEADLINE_MS,
    output: OutputOption = Output.TABLE,
) -> None:
    """Set or remove fields of a map.

    This command requires a typed keyspace. Other fields keep their values. Without --ttl-ms, the key keeps its TTL.
    """
    parts = [argument_bytes(argument).partition(b"=") for argument in given or ()]
    if not (parts or removed) or not all(separator for _, separator, _ in parts):
        raise typer.BadParameter("give each field as NAME=VALUE, or remove one with --remove NAME")
    changes: dict[bytes, bytes | None] = {name: value for name, _, value in parts}
    changes |= dict.fromkeys(map(argument_bytes, removed or ()))
    if len(changes) < len(parts) + len(removed or ()):
        raise typer.BadParameter("name each field only once")
    with report_errors(output), connected(cluster, ks) as connection:
        reply = connection.client.set_fields(
            argument_bytes(key), changes, w=w, pw=pw, cl=cl, ttl_ms=ttl_ms, deadline_ms=deadline_ms
        )
    done = f"set {_count(len(parts), 'field')} ({reply.added} new) and removed {reply.removed} in"
    _print_update(key, reply, done, output)


def members(
    key: KeyArgument,
    cluster: ClusterOptions = FROM_ENVIRONMENT,
    ks: KeyspaceOption = DEFAULT_KEYSPACE,
    r: ReadQuorumOption = None,
    pr: ReadPrimariesOption = None,
    cl: LevelOption = None,
    stale: StaleOption = False,
    deadline_ms: DeadlineOption = DEFAULT_DEADLINE_MS,
    output: OutputOption = Output.TABLE,
) -> None:
    """Print the members of a set, one per line.

    This command requires a typed keyspace. The get command also shows the TTL, and reports a degraded read.
    """
    with report_errors(output), connected(cluster, ks) as connection:
        items = connection.client.members(argument_bytes(key), r=r, pr=pr, cl=cl, stale=stale, deadline_ms=deadline_ms)
    _print_part(key, ks, "members", TypedValue(members=frozenset(items)), output)


def fields(
    key: KeyArgument,
    cluster: ClusterOptions = FROM_ENVIRONMENT,
    ks: KeyspaceOption = DEFAULT_KEYSPACE,
    r: ReadQuorumOption = None,
    pr: ReadPrimariesOption = None,
    cl: LevelOption = None,
    stale: StaleOption = False,
    deadline_ms: DeadlineOption = DEFAULT_DEADLINE_MS,
    output: OutputOption = Output.TABLE,
) -> None:
    """Print the fields of a map, one per line, with a tab between the name and the value.

    This command requires a typed keyspace. The get command also shows the TTL, and reports a degraded read.
    """
    with report_errors(output), connected(cluster, ks) as connection:
        items = connection.client.fields(argument_bytes(key), r=r, pr=pr, cl=cl, stale=stale, deadline_ms=deadline_ms)
    _print_part(key, ks, "fields", TypedValue(fields=items), output)


def _count(number: int, noun: str) -> str:
    return f"{number} {noun}{'s' * (number != 1)}"


def _print_update(key: str, reply: UpdateReply, done: str, output: Output) -> None:
    if output is Output.JSON:
        counts = {"added": reply.added, "removed": reply.removed}
        print_json({"key": bytes_for_json(argument_bytes(key)), **counts, "rev": reply.rev, "degraded": reply.degraded})
        return
    say(f"{done} {readable(argument_bytes(key))}" + ("" if reply.rev is None else f"   rev {reply.rev}"))
    if reply.degraded:
        print_stderr(DEGRADED_WRITE)


def _print_part(key: str, keyspace: str, part: str, typed: TypedValue, output: Output) -> None:
    if output is Output.JSON:
        print_json({"key": bytes_for_json(argument_bytes(key)), part: [], **collection_json(typed)})
    elif not typed:
        print_stderr(f"kvbus: {readable(argument_bytes(key))} has no {part} in keyspace {keyspace}")
    else:
        print_rows(collection_rows(typed))
    if not typed:
        raise typer.Exit(EXIT_NOT_FOUND)
