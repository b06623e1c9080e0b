"""One run of ``kvbus restore``. It checks the backup and the cluster completely before it changes anything.

By default, a restore requires empty keyspaces. While it is unfinished, each of its keyspaces holds a marker key that
identifies the restore. The marker lets an interrupted restore run again even though the keyspaces now have keys.
"""

from __future__ import annotations

import asyncio
import json
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from time import time_ns
from typing import cast

from kvbus.backup.manifest import Manifest, StoredPage
from kvbus.backup.survey import Survey, survey
from kvbus.backup.targets import Target, check_targets, prepare_targets
from kvbus.cli.backup.driver import Driver
from kvbus.cli.backup.page_writer import MARKER_KEY, BulkClient, Counts, PageWriter, with_retries
from kvbus.cli.backup.repository import Repository
from kvbus.cli.connection import Connection
from kvbus.cli.output import print_stderr, readable, waiting
from kvbus.client import AsyncClient
from kvbus.core.typed.values import decode_value
from kvbus.core.typed.writes import max_put_bytes
from kvbus.errors import BadRequest, ClientError, NoQuorum, TooLarge

_PAGES_IN_FLIGHT = 3
_DEADLINE_MS = 15_000
_ADVICE = "the restore is unfinished, so run the same command again"


@dataclass(frozen=True, kw_only=True, slots=True)
class Restoration:
    """The restore of ``targets`` from a backup, limited to the keys that start with ``prefix``."""

    repository: Repository
    manifest: Manifest
    targets: Sequence[Target]
    prefix: bytes
    overwrite: bool
    if_absent: bool

    async def run(self, link: Connection) -> dict[str, Counts]:
        """Restore the keyspaces, and return the counts by target keyspace.

        Raises:
            KvbusError: A check or a write failed.
        """
        async with Driver(link, self.repository) as driver:
            found = await driver.run(survey())
            check_targets(self.targets, found)
            members = {target.address: target.member for target in map(link.target, link.members)}
            # With --if-absent, applications are usually running, so avoid the large batches that would delay them.
            open_client = AsyncClient if self.if_absent else BulkClient
            async with open_client(list(members), deadline_ms=_DEADLINE_MS, expected=members, key=link.key) as client:
                self._verify(found, cast("Mapping[str, int]", link.hello["limits"])["value_bytes"])
                if not (self.overwrite or self.if_absent):
                    await self._require_empty(
                        client, [each.name for each in self.targets if each.name in found.keyspaces]
                    )
                self._report_other_settings(found)
                now_ms = time_ns() // 1_000_000
                await driver.run(prepare_targets(self.targets, found, self.manifest.taken_at_ms, now_ms))
                try:
                    return await self._write(client, found)
                except ClientError as error:
                    raise type(error)(f"{error.message}; {_ADVICE}", definite=error.definite) from error
                except asyncio.CancelledError:
                    print_stderr(f"interrupted; {_ADVICE}")
                    raise

    def _pages(self) -> list[tuple[Target, StoredPage]]:
        return [(target, stored) for target in self.targets for stored in target.backup.objects]

    def _verify(self, found: Survey, value_bytes: int) -> None:
        """Read every object, and check that the cluster can store the selected values."""
        pages = self._pages()
        with waiting("verifying", "objects") as progress:
            for number, (target, stored) in enumerate(pages):
                progress(number, len(pages))
                page = self.repository.read_page(stored)
                rows = [row for row in zip(page.keys, page.values, strict=True) if row[0].startswith(self.prefix)]
                sizes = [_plain_bytes(target, key, value) for key, value in rows]
                if (largest := max(sizes, default=0)) > value_bytes:
                    raise TooLarge(
                        f"{target.source} has a value of {largest} bytes, and this cluster allows {value_bytes}; raise "
                        "[limits] value_bytes on all nodes"
                    )
                if _is_typed(target, found) and len(dict(rows)) < len(rows):
                    raise BadRequest(
                        f"{target.source} has siblings, which the typed keyspace {target.name} cannot keep; restore it "
                        "with --into NAME"
                    )
                settings = found.keyspaces.get(target.name, {}).get("settings", {})
                if settings.get("conflicts") == "newest" and len(dict(rows)) < len(rows):
                    raise BadRequest(
                        f"{target.source} has siblings, which {target.name} would not keep; run kvbus keyspace set "
                        f"{target.name} --conflicts siblings"
                    )

    def _marker(self) -> bytes:
        keyspaces = {target.name: target.source for target in self.targets}
        return json.dumps({"backup": self.manifest.name, "keyspaces": keyspaces, "prefix": self.prefix.hex()}).encode()

    async def _require_empty(self, client: AsyncClient, existing: Sequence[str]) -> None:
        """Reject keyspaces that have keys under the prefix, unless an earlier run of this restore wrote them."""
        replies = await with_retries([partial(client.get, MARKER_KEY, keyspace=name) for name in existing])
        markers = [reply.values if reply else [] for reply in replies]
        if any(self._marker() in values for values in markers):
            return
        for name, marker in zip(existing, markers, strict=True):
            entries = client.scan(self.prefix, page_keys=2, keyspace=name)
            async for entry in entries:
                if entry.key != MARKER_KEY:
                    unfinished = " from an unfinished restore of another backup or selection; repeat it with --at, or"
                    raise BadRequest(
                        f"keyspace {name} already has keys{unfinished if marker else ';'} pass --if-absent to restore "
                        "only missing keys, --overwrite to replace existing ones, or --into to use a new keyspace"
                    )
            if entries.degraded:
                raise NoQuorum(
                    f"too few replicas answered to show that {name} is empty; start the members that are down"
                )

    def _report_other_settings(self, found: Survey) -> None:
        for name, _, backup in self.targets:
            settings = found.keyspaces[name]["settings"] if name in found.keyspaces else backup.settings
            if other := [f"--{key} {value}" for key, value in backup.settings.items() if settings.get(key) != value]:
                command = f"kvbus keyspace set {name} {' '.join(other)}"
                print_stderr(f"keyspace {name} keeps its settings; to use those of the backup, run: {command}")

    async def _write(self, client: AsyncClient, found: Survey) -> dict[str, Counts]:
        names, pages = [target.name for target in self.targets], self._pages()
        writers = {
            each.name: PageWriter(
                client,
                each.name,
                self.prefix,
                if_absent=self.if_absent,
                from_typed=each.backup.typed,
                into_typed=_is_typed(each, found),
            )
            for each in self.targets
        }
        if not (self.overwrite or self.if_absent):
            await with_retries([partial(client.put, MARKER_KEY, self._marker(), keyspace=name) for name in names])
        with waiting("restoring", "objects") as progress:

            async def work(queue: Iterator[tuple[int, tuple[Target, StoredPage]]]) -> None:
                for number, (target, stored) in queue:
                    progress(number, len(pages))
                    await writers[target.name].write(await asyncio.to_thread(self.repository.read_page, stored))

            shared = enumerate(pages)
            workers = [asyncio.create_task(work(shared)) for _ in range(_PAGES_IN_FLIGHT)]
            try:
                await asyncio.gather(*workers)
            finally:
                for worker in workers:
                    worker.cancel()
        await with_retries([partial(client.delete, MARKER_KEY, keyspace=name) for name in names])
        return {name: writer.counts for name, writer in writers.items()}


def _is_typed(target: Target, found: Survey) -> bool:
    """Return whether the target keyspace is typed, or will be created as a typed keyspace."""
    return target.backup.typed or bool(found.keyspaces.get(target.name, {}).get("typed"))


def _plain_bytes(target: Target, key: bytes, value: bytes) -> int:
    """Return the size of a row's plain value.

    Raises:
        TooLarge: The row's members and fields do not fit in a put.
    """
    if not target.backup.typed:
        return len(value)
    size = len(decode_value(value).value or b"")
    if len(value) - size > (limit := max_put_bytes(target.backup.mode)):
        raise TooLarge(
            f"the key {readable(key)} of {target.source} has a set or a map of more than {limit} bytes, "
            "which a put cannot store; restore the other keys with --prefix"
        )
    return size
