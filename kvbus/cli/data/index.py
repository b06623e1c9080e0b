"""``kvbus index``: list, add, query and drop the secondary indexes of CP keyspaces."""

import json
from collections.abc import Iterator, Sequence
from time import monotonic, sleep
from typing import Annotated, Any

import typer

from kvbus.cli.cluster.keyspace_request import set_keyspace
from kvbus.cli.cluster_options import FROM_ENVIRONMENT, ClusterOptions
from kvbus.cli.connection import ClusterConnection, connected
from kvbus.cli.data.scan import print_values
from kvbus.cli.data_arguments import argument_text
from kvbus.cli.key_parts import key_labels, stored_tag
from kvbus.cli.options import DEFAULT_DEADLINE_MS, DeadlineOption, KeyspaceOption, OutputOption, StaleOption
from kvbus.cli.output import Output, print_json, print_result, print_rows, print_stderr, report_errors
from kvbus.cli.status.indexes import draw_indexes, index_reports
from kvbus.cli.status.survey import FAILED_MEMBER_MS, survey_cluster
from kvbus.cli.tag_spellings import check_empty_result, has_keys
from kvbus.client import ScanEntry
from kvbus.client.api.index_pages import IndexPage
from kvbus.client.api.timer import Timer
from kvbus.client.sync.stored_index import StoredIndex
from kvbus.core.indexes.definition import Definition, Field, definition_of
from kvbus.core.keyspace import DEFAULT_KEYSPACE
from kvbus.errors import BadRequest
from kvbus.system.byte_text import bytes_for_json

app = typer.Typer(description="List, add, query or drop the secondary indexes of CP keyspaces.", no_args_is_help=True)
_PAGE_KEYS = 1000

IdArgument = Annotated[
    str, typer.Argument(metavar="ID", description="The index's id, as kvbus index list shows it.", show_default=False)
]


@app.command("list")
def list_indexes(
    cluster: ClusterOptions = FROM_ENVIRONMENT,
    ks: Annotated[
        str | None,
        typer.Option("--ks", "--keyspace", metavar="KEYSPACE", description="List only the indexes of this keyspace."),
    ] = None,
    output: OutputOption = Output.TABLE,
) -> None:
    """List the indexes with their size and progress.

    "stored" is the uncompressed size on all members that respond, and "built" is the progress of the slowest one.
    -o json also prints the complete definitions.
    """
    only = ks or cluster.url_keyspace()
    with report_errors(output), connected(cluster, only or DEFAULT_KEYSPACE) as connection:
        if only is not None:
            connection.mode()
        survey = survey_cluster(connection, DEFAULT_DEADLINE_MS, failed_deadline_ms=FAILED_MEMBER_MS)
        reports = [each for each in index_reports(survey) if only in (None, each.keyspace)]
    if output is Output.JSON:
        print_json({"indexes": [each.as_map() for each in reports]})
    elif reports:
        draw_indexes(reports)
    else:
        print_stderr(f"{only or 'the cluster'} has no indexes; add one with kvbus index add")


@app.command()
def add(
    definition: Annotated[
        str,
        typer.Argument(
            metavar="DEFINITION",
            description="""JSON such as '{"prefix": "user/", "fields": ["text:email"]}'.""",
            show_default=False,
        ),
    ],
    cluster: ClusterOptions = FROM_ENVIRONMENT,
    ks: KeyspaceOption = DEFAULT_KEYSPACE,
    output: OutputOption = Output.TABLE,
) -> None:
    """Add an index unless it exists, and wait until it is complete.

    A field has the kind text, number, time or bool. A Python collection uses only the index with exactly its own
    definition, so copy the command from its error. Interrupting the command does not stop the nodes from building the
    index.
    """
    with report_errors(output), connected(cluster, ks) as connection:
        parsed = definition_of(argument_text(definition))
        StoredIndex(connection.client, Timer(monotonic, sleep), ks, parsed).create()
    print_result(output, {"keyspace": ks, "id": parsed.id}, f"index {parsed.id} of keyspace {ks} is complete")


@app.command()
def query(
    index_id: IdArgument,
    equal: Annotated[
        list[str] | None,
        typer.Argument(metavar="[VALUE]...", description="The values of the first fields.", show_default=False),
    ] = None,
    cluster: ClusterOptions = FROM_ENVIRONMENT,
    ks: KeyspaceOption = DEFAULT_KEYSPACE,
    tag: Annotated[
        str | None,
        typer.Option(
            metavar="TAG", description="For an index per tag, the tag, such as acme, or '[42]' for an integer."
        ),
    ] = None,
    start: Annotated[str | None, typer.Option(metavar="VALUE", description="Lowest value of the next field.")] = None,
    end: Annotated[
        str | None, typer.Option(metavar="VALUE", description="Exclusive upper bound of that field.")
    ] = None,
    reverse: Annotated[bool, typer.Option("--reverse", description="List the records in descending order.")] = False,
    limit: Annotated[int | None, typer.Option("--limit", ge=1, description="Maximum number of keys to list.")] = None,
    values: Annotated[bool, typer.Option("--values", description="Also show the values.")] = False,
    count: Annotated[bool, typer.Option("--count", description="Print only the number of matching records.")] = False,
    misfits: Annotated[
        bool, typer.Option("--misfits", description="Match only the records whose fields do not fit the index.")
    ] = False,
    deadline_ms: DeadlineOption = DEFAULT_DEADLINE_MS,
    stale: StaleOption = False,
    output: OutputOption = Output.TABLE,
) -> None:
    """List the keys of the matching records, in the order of the index.

    Each value is JSON, but text and times need no quotes: open, 42, true, 2027-01-31 or null. To match the text null,
    pass '"null"'. A time without an offset is in UTC.
    """
    if count and (limit or values or reverse):
        raise typer.BadParameter("--count prints only a number; omit --limit, --values and --reverse")
    tag_bytes = stored_tag(tag)
    with report_errors(output), connected(cluster, ks) as connection:
        definition = _find(connection, index_id)
        arguments = _selection(definition, tag_bytes, equal or [], start, end)
        arguments |= {
            "reverse": reverse,
            "count": count,
            "misfits": misfits,
            "deadline_ms": deadline_ms,
            "stale": stale,
        }
        pages = [*_pages(StoredIndex(connection.client, Timer(monotonic, sleep), ks, definition), arguments, limit)]
        if not any(page.counted for page in pages):
            check_empty_result(
                tag,
                lambda each: has_keys(
                    connection.client, definition.prefix + each + b"}", each, stale=stale, deadline_ms=deadline_ms
                ),
            )
    if count:
        total = sum(page.counted for page in pages)
        print_result(output, {"count": total}, str(total))
    else:
        _print_records(pages, output, with_values=values)


@app.command()
def drop(
    index_id: IdArgument,
    cluster: ClusterOptions = FROM_ENVIRONMENT,
    ks: KeyspaceOption = DEFAULT_KEYSPACE,
    output: OutputOption = Output.TABLE,
) -> None:
    """Drop an index. The records stay, but queries of the index fail from now on."""
    with report_errors(output), connected(cluster, ks) as connection:
        definition = _find(connection, index_id)
        set_keyspace(connection, ks, {"drop_index": definition.id})
    result = {"keyspace": ks, "id": definition.id, "definition": definition.text}
    print_result(output, result, f"dropped index {definition.id} of keyspace {ks}")


def _find(connection: ClusterConnection, index_id: str) -> Definition:
    for definition in map(definition_of, connection.facts.keyspace(connection.keyspace).indexes):
        if definition.id == index_id:
            return definition
    raise BadRequest(
        f"keyspace {connection.keyspace} has no index {index_id[:64]!r}; see kvbus index list, and select the keyspace "
        "with --ks"
    )


def _selection(
    definition: Definition, tag: bytes, equal: Sequence[str], start: str | None, end: str | None
) -> dict[str, Any]:
    """Return the arguments of ``index_page`` that select the records."""
    bounds = {name: bound for name, bound in (("start", start), ("end", end)) if bound is not None}
    fields = definition.fields
    if tag and not definition.per_tag:
        raise BadRequest("this index is not ordered by tag; omit --tag")
    if definition.per_tag and not tag and (equal or bounds):
        raise BadRequest("this index is ordered by tag first, so values and bounds need a tag; pass --tag")
    if len(equal) + bool(bounds) > len(fields):
        names = ", ".join(field.name for field in fields)
        raise BadRequest(f"the query has more values and bounds than the index has fields ({names}); omit the last")
    return {
        "prefix": definition.prefix + tag + b"}" * bool(tag),
        "equal": [*map(_json, fields, equal)],
        **{name: _json(fields[len(equal)], bound) for name, bound in bounds.items()},
    }


def _json(field: Field, word: str) -> bytes:
    text = argument_text(word)
    is_json = field.kind in ("number", "bool") or text == "null" or text.startswith('"')
    return (text if is_json else json.dumps(text)).encode(errors="surrogateescape")


def _pages(index: StoredIndex, arguments: dict[str, Any], limit: int | None) -> Iterator[IndexPage]:
    cursor = None
    while limit != 0:
        yield (page := index.page(**arguments, limit=min(limit or _PAGE_KEYS, _PAGE_KEYS), cursor=cursor))
        if (cursor := page.cursor) is None:
            return
        limit = limit and limit - len(page.keys)


def _print_records(pages: Sequence[IndexPage], output: Output, *, with_values: bool) -> None:
    keys, values = [key for page in pages for key in page.keys], [value for page in pages for value in page.values]
    if output is Output.JSON:
        listing = {"keys": keys, "values": values} if with_values else {"keys": keys}
        print_json({name: [*map(bytes_for_json, column)] for name, column in listing.items()})
        return
    if with_values:
        entries = [ScanEntry(key, [value], False) for key, value in zip(keys, values, strict=True)]
        print_values(key_labels(keys), entries)
    else:
        print_rows([(key,) for key in keys], key_labels(keys))
    more = "" if pages[-1].cursor is None else "; stopped at --limit, so there may be more"
    print_stderr(f"{len(keys)} key{'s' * (len(keys) != 1)}{more}")
