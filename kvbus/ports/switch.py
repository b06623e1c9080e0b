"""The interface through which a node moves a keyspace to another mode. Source: ADMIN_PROTOCOL.md, "Mode switches".

The *source* is the generation of the keyspace that serves the clients, and the *target* is the new generation. The node
reads the source's records from the engine, and learns of their changes from ``ModeContext.changes``. The source's mode
decodes the records, and the target's mode stores the values.
"""

from collections.abc import Callable, Mapping, Sequence
from typing import NamedTuple, Protocol

from kvbus.core.backup.page import Page
from kvbus.core.keyspace import Keyspace
from kvbus.core.request import Call
from kvbus.core.tick import Effects, Tick


class Row(NamedTuple):
    """The state of one user key. ``value`` is None if the key is absent, and ``expiry_ms`` is 0 if it has no TTL."""

    key: bytes
    value: bytes | None
    expiry_ms: int


class Switcher(Protocol):
    """The part of a mode that supports switches, both as the source and as the target."""

    def check_replicas(self, partitions: Sequence[int]) -> None:
        """Check that the engine holds all records of ``partitions`` that this node has received.

        Raises:
            ClientError: A replica is being rebuilt.
        """
        ...

    def barrier(
        self, source: Keyspace, partitions: Sequence[int], deadline_ms: int, now: float, out: Effects
    ) -> Callable[[], bool]:
        """Start to bring the local replicas of a frozen keyspace up to date.

        Returns:
            A function that returns True once the engine has every write that this node must contribute. It raises
                ``ClientError`` if that cannot be established.
        """
        ...

    def resolve(
        self, source: Keyspace, records: Mapping[bytes, Sequence[bytes]], wall_ms: int, *, keeps_newest: bool
    ) -> Page:
        """Return the values that remain when the members' records of each key are merged.

        Args:
            source: The keyspace of the records.
            records: The distinct records of each engine key. No list is empty.
            wall_ms: The current time, in Unix milliseconds.
            keeps_newest: Whether only the last write of a key with siblings is returned. Otherwise such a key has
                one row for each sibling.

        Raises:
            ValueError: A record is malformed.
            ClientError: The records cannot be merged now.
        """
        ...

    def load(
        self, target: Keyspace, rows: Sequence[Row], call: Call, deadline_ms: int, tick: Tick, out: Effects
    ) -> None:
        """Write rows with distinct keys to the target, so that every later read sees them.

        Args:
            target: The keyspace, which the mode has opened.
            rows: At least one row.
            call: The call to complete and reply to. It has one slot for each row.
            deadline_ms: The time after which the writes fail.
            tick: The input of the current step.
            out: The collector for the effects of this step.
        """
        ...
