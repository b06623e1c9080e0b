"""``kvbus watch``: print the current values of keys and then one line per change."""

import sys
from typing import Annotated

import typer

from kvbus.cli.cluster_options import FROM_ENVIRONMENT, ClusterOptions
from kvbus.cli.connection import connected
from kvbus.cli.data.typed_output import collection_json, collection_of, collection_text
from kvbus.cli.data_arguments import argument_bytes
from kvbus.cli.key_parts import key_labels
from kvbus.cli.options import KeyspaceOption, OutputOption
from kvbus.cli.output import Output, print_json, report_errors, say
from kvbus.client.api.watch import Change
from kvbus.client.collection.keys import is_internal
from kvbus.core.keyspace import DEFAULT_KEYSPACE
from kvbus.system.byte_text import bytes_for_json, readable

PrefixArgument = Annotated[
    str, typer.Argument(metavar="[PREFIX]", description="Watch only keys with this prefix. Defaults to all keys.")
]
InitialOption = Annotated[bool, typer.Option("--initial/--no-initial", description="Print the current values first.")]


def watch(
    prefix: PrefixArgument = "",
    initial: InitialOption = True,
    cluster: ClusterOptions = FROM_ENVIRONMENT,
    ks: KeyspaceOption = DEFAULT_KEYSPACE,
    output: OutputOption = Output.TABLE,
) -> None:
    """Print the current values of keys, then print each change until you press Ctrl-C."""
    prefix_bytes = argument_bytes(prefix)
    is_for_people = output is Output.TABLE and sys.stdout.isatty()
    with report_errors(output), connected(cluster, ks, "topology") as connection:
        for change in connection.client.watch(prefix_bytes, initial=initial):
            if change.key is not None and not (is_for_people and is_internal(change.key, prefix_bytes)):
                _show(change, output)


def _show(change: Change, output: Output) -> None:
    key, collection = change.key or b"", collection_of(change)
    (label,) = key_labels([key])
    if output is Output.JSON:
        print_json(
            {"key": bytes_for_json(key), "values": [*map(bytes_for_json, change.values)], **collection_json(collection)}
        )
    elif collection:
        say(f"{label}  {collection_text(collection)}")
    elif change.values:
        say(f"{label}  {'  |  '.join(map(readable, change.values))}")
    else:
        say(f"{label}  (deleted)")
