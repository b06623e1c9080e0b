"""An application that stays connected while its cluster is restored, and the check of its acknowledged writes."""

from collections.abc import Iterator, Mapping, Sequence
from itertools import count

from kvbus.client.replies import GetReply, PutReply
from kvbus.sim.client import SimClient
from kvbus.sim.world import World

_KEYS = 12
_GRACE_SECONDS = 15.0
_DEADLINE_MS = 2000
_PAUSE_SECONDS = 0.5


class Application:
    """One client, which is given the addresses of ``members``. ``modes`` maps its keyspaces to their modes.

    Attributes:
        highest_rev: The highest revision that the application has seen.
    """

    def __init__(self, world: World, modes: Mapping[str, str], members: Sequence[str]) -> None:
        self._world, self._modes = world, modes
        self._shell = world.open_shell(*members, routing="topology")
        self._client = SimClient(self._shell, lambda until: world.timeline.run(_GRACE_SECONDS, until))
        self._rounds = count()
        self._kept: dict[str, list[bytes]] = {keyspace: [] for keyspace in modes}
        self.highest_rev = 0

    def write(self, *, is_kept: bool = True) -> list[object]:
        """Write new keys with a quorum, and return the errors. ``is_kept`` is False if a restore may undo them."""
        batch, errors = next(self._rounds), list[object]()
        keys = [f"restore-{batch}-{number}".encode() for number in range(_KEYS)]
        for keyspace, mode in self._modes.items():
            values = dict(zip(keys, keys, strict=True))
            level = "quorum" if mode == "ap" else None
            replies = self._client.put_many(
                values, keyspace=keyspace, deadline_ms=_DEADLINE_MS, cl=level, raise_on_error=False
            )
            for key, reply in zip(keys, replies, strict=True):
                if not isinstance(reply, PutReply):
                    errors.append(reply)
                    continue
                self.highest_rev = max(self.highest_rev, reply.rev or 0)
                self._kept[keyspace] += [key] * is_kept
        return errors

    def check_service(self, when: str, *, uses: Sequence[str] = ()) -> Iterator[str]:
        """Check that writes succeed within the grace period, and that the client accepts the members ``uses``."""
        timeline = self._world.timeline
        end = timeline.now + _GRACE_SECONDS
        while True:
            errors = self.write()
            unused = [name for name in uses if name not in self._shell.machine.connected_members()]
            if not (errors or unused):
                return
            if timeline.now >= end:
                yield f"{when}, a client from before the restore " + (
                    f"got {errors[0]!r}" if errors else f"refused {unused}"
                )
                return
            timeline.run(_PAUSE_SECONDS)

    def check_data(self, when: str, via: str) -> Iterator[str]:
        """Check that the member ``via`` returns all writes that no restore may have undone."""
        for keyspace, mode in self._modes.items():
            with self._world.client(via, keyspace=keyspace) as client:
                keys = self._kept[keyspace]
                replies = client.get_many(keys, cl="quorum" if mode == "ap" else None, raise_on_error=False)
            for key, reply in zip(keys, replies, strict=True):
                if not isinstance(reply, GetReply) or reply.values != [key]:
                    yield f"{when}, the acknowledged write {keyspace}/{key.decode()} is {reply!r}"
