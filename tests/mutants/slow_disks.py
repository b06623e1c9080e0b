"""Bugs in the code that decides what must wait for an fsync in flight."""

from collections.abc import Generator
from typing import Any

from kvbus.consensus.group import Group
from kvbus.consensus.leader import LeaderState
from kvbus.consensus.quorum import quorum_value
from kvbus_modes.ap.coordinator.reads import ReadBatch
from kvbus_modes.ap.repair import durability
from kvbus_modes.ap.replica.store import Replica
from kvbus_modes.ap.replica.unsynced_keys import UnsyncedKeys
from tests.mutants.planting import Mutant, replace_function, replace_method

_TESTS = "tests/sim/disks/test_slow_disks.py::test_"


def unsynced_keys_are_read() -> None:
    """An AP read never waits for the commit log."""
    replace_method(UnsyncedKeys, "lsn_for", lambda self, keys: None)


def unsynced_keys_are_scanned() -> None:
    """An AP scan never waits for the commit log."""
    replace_method(UnsyncedKeys, "lsn_for_range", lambda self, start, end, prefix: None)


def local_version_is_bypassed() -> None:
    """An AP read replies with older versions from peers while the local replica waits for its disk."""
    replace_method(ReadBatch, "lacks_local_versions", lambda self: False)


def unsynced_records_are_compared() -> None:
    """Anti-entropy draws conclusions from records that are not durable."""

    def until_durable(replica: Replica, rollbacks: int) -> Generator[None, bytes]:
        yield from ()

    replace_function(durability.until_durable, until_durable)


def leader_counts_its_unsynced_log() -> None:
    """A leader counts its own copy of an entry before that copy is durable."""

    def quorum_commit_index(self: LeaderState) -> int:
        index = quorum_value(
            [self._log.last_index, *(each.match_index for each in self.progress.values())], self._learner_flags()
        )
        return index if index >= self.noop_index else 0

    replace_method(LeaderState, "quorum_commit_index", quorum_commit_index)


def uncommitted_entries_are_applied() -> None:
    """A replica applies every entry that is durable on its own disk, even if no majority has it."""
    applicable: Any = property(lambda self: max(self.commit_index, self.log.durable_index))
    replace_method(Group, "applicable_index", applicable)


MUTANTS = [
    Mutant(
        "unsynced-key-read", "an AP read shows a write that is not durable", unsynced_keys_are_read,
        test=f"{_TESTS}a_put_is_neither_acknowledged_nor_shown_before_it_is_durable",
    ),
    Mutant(
        "unsynced-key-scanned", "an AP scan shows a write that is not durable", unsynced_keys_are_scanned,
        test=f"{_TESTS}a_scan_waits_only_for_unsynced_keys_with_its_prefix",
    ),
    Mutant(
        "unsynced-version-bypassed", "a hedged read omits its node's newer version", local_version_is_bypassed,
        test=f"{_TESTS}a_get_does_not_bypass_a_newer_version_that_only_its_own_node_has",
    ),
    Mutant(
        "unsynced-records-compared", "anti-entropy relies on unsynced records", unsynced_records_are_compared,
        test=f"{_TESTS}replicas_are_not_declared_equal_while_one_has_unsynced_records",
    ),
    Mutant(
        "unsynced-leader-counted", "a leader counts its own unsynced entries", leader_counts_its_unsynced_log,
        test=f"{_TESTS}a_cp_write_needs_two_disks",
    ),
    Mutant(
        "uncommitted-entry-applied", "entries are applied without a majority", uncommitted_entries_are_applied,
        test=f"{_TESTS}a_cp_write_needs_two_disks",
    ),
]  # fmt: skip
