"""Bugs planted in what others do while a key's owners are away, and in the collection of deleted keys."""

from __future__ import annotations

from collections.abc import Generator

from kvbus.core.types import NodeIndex
from kvbus_modes.ap.coordinator import sloppy_quorum
from kvbus_modes.ap.repair import anti_entropy_frames
from kvbus_modes.ap.repair.background import Ask
from kvbus_modes.ap.repair.hinted_handoff import HandOff
from kvbus_modes.ap.repair.tombstone_gc import Collection, Prints
from kvbus_modes.ap.replica.store import Replica
from tests.mutants.planting import Mutant, replace_function, replace_method


def fallback_says_absent() -> None:
    """A node that never had a key's copy says that there is none."""
    replace_function(sloppy_quorum.knows_absence, lambda replicas, answered: bool(answered))
    replace_function(sloppy_quorum.unknown_deletes, lambda located, current: [])


def changed_copy_removed() -> None:
    """What was written while its older version was handed over is removed with it."""
    original = Replica.forget

    def forget(self: Replica, keys: list[bytes], records: list[bytes]) -> int:
        present = self.present(keys)
        return original(self, keys, [now or before for now, before in zip(present, records, strict=True)])

    replace_method(Replica, "forget", forget)


def handed_to_those_there() -> None:
    """Copies are removed as soon as those owners have them that can be reached, if any."""
    original = HandOff._hand_over

    def hand_over(self: HandOff, head: bytes) -> Generator[Ask | None, bytes, None]:
        owners = self._owners[head]
        self._owners[head] = tuple(owner for owner in owners if self._links.reachable() >> owner & 1)
        try:
            yield from original(self, head)
        finally:
            self._owners[head] = owners

    replace_method(HandOff, "_hand_over", hand_over)


def owners_asked_only() -> None:
    """Collection asks a key's owners, and waits for no other node, which may hold an old copy."""
    others = Collection._others

    def reachable(self: Collection) -> list[NodeIndex]:
        return [peer for peer in others(self) if self._context.links.reachable() >> peer & 1]

    def ask(self: Collection, prints: Prints) -> Generator[Ask | None, bytes, Prints]:
        there = {self._context.me, *reachable(self)}
        prints = {key: asked for key, asked in prints.items() if there.issuperset(self._owners(key))}
        for peer in reachable(self):
            if theirs := {key: asked for key, asked in prints.items() if peer in self._owners(key)}:
                answer = yield Ask(anti_entropy_frames.COLLECT, 0, anti_entropy_frames.prints_payload(theirs), peer)
                refused = {key for key, agrees in zip(theirs, answer, strict=False) if not agrees}
                prints = {key: asked for key, asked in prints.items() if key not in refused}
        return prints

    replace_method(Collection, "_others", reachable)
    replace_method(Collection, "_ask", ask)


_SLOPPY_QUORUM, _COLLECTION = "tests/sim/test_sloppy_quorum.py::", "tests/sim/test_tombstone_gc.py::"
MUTANTS = [
    Mutant(
        "fallback-says-absent",
        "a node without a copy answers for absent owners: no such key",
        fallback_says_absent,
        test=_SLOPPY_QUORUM + "test_a_fallback_without_a_copy_never_says_absent",
    ),
    Mutant(
        "changed-copy-removed",
        "hand-off removes what was written meanwhile",
        changed_copy_removed,
        test=_SLOPPY_QUORUM + "test_what_is_written_while_it_is_handed_home_is_kept",
    ),
    Mutant("handed-to-those-there", "hand-off removes copies that not all owners have", handed_to_those_there),
    Mutant(
        "owners-asked-only",
        "collection asks no other nodes than owners",
        owners_asked_only,
        test=_COLLECTION + "test_an_old_copy_at_a_fallback_that_was_cut_off_does_not_bring_the_value_back",
    ),
]
