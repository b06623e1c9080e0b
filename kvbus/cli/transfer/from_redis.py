"""``kvbus load redis://…``: copy a database of a running Redis or Valkey server."""

import sys
from contextlib import closing
from time import monotonic

from kvbus.cli.connection import ClusterConnection
from kvbus.cli.output import print_stderr
from kvbus.cli.transfer.progress import progress
from kvbus.core.keyspace import MAX_VALUE_BYTES
from kvbus.core.typed.writes import MAX_COLLECTION_BYTES
from kvbus.errors import UnknownKeyspace
from kvbus.system.byte_text import bytes_for_json, readable
from kvbus.system.shell_quoting import shell_word
from kvbus.transfer.bulk_writer import BulkWriter, Tally
from kvbus.transfer.redis_server import RedisServer, SourceFailed
from kvbus.transfer.redis_source import RedisSource, Skipped, Target

_MAX_FAILED_WRITES = 1000
_REPORT_SECONDS = 10.0
_SHOWN_KEYS, _SHOWN_CHARACTERS = 3, 60


def copy_from_redis(url: str, connection: ClusterConnection, writer: BulkWriter, tally: Tally) -> None:
    """Copy the database at ``url`` into the connection's keyspace, and record the outcome in ``tally``."""
    with closing(RedisServer(url)) as server:
        source = RedisSource(server, _target(connection))
        total, notices = source.describe()
        for notice in notices:
            print_stderr(f"kvbus: {notice}")
        report_at = monotonic() + _REPORT_SECONDS

        def on_chunk() -> None:
            nonlocal report_at
            advance()
            if monotonic() >= report_at and not sys.stderr.isatty():
                report_at = monotonic() + _REPORT_SECONDS
                print_stderr(f"kvbus: {tally.loaded:,}{f' of {total:,}' if total else ''} keys loaded")
            if len(tally.failed) >= _MAX_FAILED_WRITES and not tally.stopped:
                tally.stopped = f"{len(tally.failed):,} writes have failed"

        try:
            with progress(total, lambda: source.scanned) as advance:
                writer.write_chunks(([(0, record) for record in chunk] for chunk in source.chunks() if chunk), on_chunk)
        except SourceFailed as error:
            if not source.scanned:
                raise
            tally.stopped = str(error)
        finally:
            groups = sorted(source.skipped.items())
            tally.problems[:0] = [_summary(*label, group) for label, group in groups]
            tally.skipped = [_for_json(*label, group) for label, group in groups]


def _target(connection: ClusterConnection) -> Target:
    name, limits = connection.keyspace, connection.facts.limits
    if name not in connection.keyspaces:
        raise UnknownKeyspace(
            f"no keyspace {name!r}; choose one of {', '.join(sorted(connection.keyspaces))} with --ks, or run: "
            f"kvbus keyspace add {shell_word(name)} --mode cp --placement one --typed --value-bytes {MAX_VALUE_BYTES}"
        )
    keyspace = connection.facts.keyspaces[name]
    collection_bytes = keyspace.own_value_bytes or MAX_COLLECTION_BYTES
    return Target(name, keyspace.is_typed, limits["key_bytes"], keyspace.value_bytes, collection_bytes)


def _unit(type_: str) -> str:
    return "byte" if type_ == "string" else "item"


def _counted(count: int, noun: str) -> str:
    return f"{count:,} {noun}{'s' * (count != 1)}"


def _summary(type_: str, reason: str, group: Skipped) -> str:
    largest = sorted(group.largest, reverse=True)[:_SHOWN_KEYS]
    names = ", ".join(f"'{readable(name)[:_SHOWN_CHARACTERS]}'" for _, name in largest)
    size = f" with {_counted(group.size, _unit(type_))}" if group.size else ""
    more = ", …" if group.keys > len(largest) else ""
    return f"not copied: {_counted(group.keys, 'key')} of type {type_}{size} ({names}{more}): {reason}"


def _for_json(type_: str, reason: str, group: Skipped) -> dict[str, object]:
    unit = f"{_unit(type_)}s"
    largest = [{"key": bytes_for_json(name), unit: size} for size, name in sorted(group.largest, reverse=True)]
    return {"type": type_, "reason": reason, "keys": group.keys, unit: group.size, "largest": largest}
