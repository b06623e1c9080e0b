"""Mutants of watch notifications."""

from collections.abc import Container, Iterable

from kvbus.core.change_log import ChangeLog
from tests.mutants.planting import Mutant, replace_method


def loss_goes_untold() -> None:
    """A node whose change log does not reach back to the watcher's position reports that nothing has changed."""
    original = ChangeLog.since

    def since(
        self: ChangeLog, number: int, heads: Container[bytes], head_bytes: int, prefix: bytes, most: int
    ) -> tuple[list[bytes], int] | None:
        return original(self, number, heads, head_bytes, prefix, most) or ([], self.last)

    replace_method(ChangeLog, "since", since)


def batches_go_untold() -> None:
    """Changes that arrive in batches, such as repairs, are not reported to watchers."""
    original = ChangeLog.add

    def add(self: ChangeLog, keys: Iterable[bytes]) -> None:
        found = list(keys)
        if len(found) == 1:
            original(self, found)

    replace_method(ChangeLog, "add", add)


MUTANTS = [
    Mutant("watch-loss-untold", "watchers miss changes across a node restart", loss_goes_untold, by=("watched",)),
    Mutant("watch-batches-untold", "watchers are not notified of repairs", batches_go_untold, by=("watched",)),
]
