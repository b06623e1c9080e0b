"""Corrupt and stalled disks for simulated nodes."""

from typing import Any

from kvbus.errors import CorruptionError

STALLED = (60.0, 60.0)
CONNECT_SECONDS = 0.4


class Damaged:
    """An engine wrapper whose ``multi_get`` always reports corruption."""

    def __init__(self, engine: Any) -> None:
        self._engine = engine

    def __getattr__(self, name: str) -> Any:
        return getattr(self._engine, name)

    def multi_get(self, keys: list[bytes]) -> list[bytes | None]:
        raise CorruptionError("the block fails its check", "000007.table", 4096)


def stall(world, *names):
    for name in names:
        world.processes[name].set_sync_seconds(STALLED)


def recover(world, *names):
    for name in names:
        process = world.processes[name]
        process.set_sync_seconds(process.usual_sync_seconds)


def ask(world, name, seconds=0.05, **request):
    """Send a request, advance time by ``seconds``, and return a list that receives the reply."""
    client, replies = world.open_plain_client(name), []
    world.timeline.run(CONNECT_SECONDS)
    client.ask(request, replies.append, patience=30)
    world.timeline.run(seconds)
    return replies
