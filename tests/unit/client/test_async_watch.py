"""How a watch handles nodes that cannot serve it, and which errors it raises to its caller."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager
from typing import cast

import pytest

from kvbus.client.aio.watch import AsyncWatch, Run
from kvbus.client.api.options import default_params
from kvbus.client.api.watch import Change, Source, choose_sources
from kvbus.errors import ReadOnly


class OneNode:
    """A cluster of one node, to which ``connect`` fails with ``error``."""

    def __init__(self, error: Exception) -> None:
        self.error = error

    async def hello(self) -> dict[str, object]:
        return {"keyspaces": {"default": {"mode": "ap"}}}

    async def topology(self) -> dict[str, object]:
        return {"nodes": [{"name": "n1", "client": "tcp://127.0.0.1:1", "status": "up"}], "owners": [[0], [0]]}

    @asynccontextmanager
    async def connect(self, source: Source) -> AsyncGenerator[Run]:
        if source.partitions:
            raise self.error
        yield cast("Run", None)

    def watch(self, beat_seconds: float = 10.0) -> AsyncGenerator[Change, None]:
        terms = default_params("default", 1000)
        return AsyncWatch(self, self.connect, terms, b"", is_initial=True, beat_seconds=beat_seconds).changes()


def test_unavailable_watch_is_retried_with_backoff(monkeypatch: pytest.MonkeyPatch) -> None:
    pauses: list[float] = []
    has_paused, pause = asyncio.Event(), asyncio.sleep

    async def note(seconds: float) -> None:
        pauses.append(seconds)
        if len(pauses) == 8:
            has_paused.set()
        await pause(0)

    async def main() -> None:
        changes = OneNode(ReadOnly("the disk is full")).watch()
        reading = asyncio.ensure_future(anext(changes))
        await has_paused.wait()
        reading.cancel()
        await asyncio.gather(reading, return_exceptions=True)

    monkeypatch.setattr(asyncio, "sleep", note)
    asyncio.run(main())
    assert pauses[:2] == [0.2, 0.4]
    assert set(pauses[5:]) == {2.0}


def test_non_retryable_error_reaches_the_caller() -> None:
    async def main() -> None:
        async with asyncio.timeout(5):
            await anext(OneNode(RuntimeError("the client is closed")).watch())

    with pytest.raises(RuntimeError, match="closed"):
        asyncio.run(main())


@pytest.mark.parametrize("seconds", [0, -1, float("nan"), "5"])
def test_beat_seconds_must_be_positive(seconds: float) -> None:
    with pytest.raises(ValueError, match="above 0"):
        OneNode(ReadOnly("full")).watch(seconds)


def test_raft_groups_changes_are_read_from_its_leader() -> None:
    nodes = [{"name": name, "client": name, "status": "up"} for name in "abc"]
    topology = {"nodes": nodes, "owners": [[0, 1, 2]] * 4, "raft_groups": {"bank": 2}, "leaders": [1, None, 2, None]}

    def chosen(keyspace: str, *shunned: str) -> dict[str, tuple[int, ...]]:
        return {each.address: each.partitions for each in choose_sources(topology, keyspace, range(4), shunned)}

    assert chosen("bank") == {"b": (0, 1), "c": (2, 3)}
    assert chosen("bank", "c") == {"b": (0, 1, 2, 3)}
    assert chosen("carts") == {"a": (0, 1, 2, 3)}
