"""The groups that a leader leaves out of an export of changes, so that the archive gets no mark for them."""

from unittest.mock import Mock

import pytest

from kvbus.core.backup.changes import ExportedChanges, Position
from kvbus.core.keyspace import Keyspace
from kvbus.errors import CorruptionError, NoQuorum
from kvbus_modes.cp.change_export import ChangeExport
from kvbus_modes.cp.raft.history import Histories
from kvbus_modes.cp.requests.dispatch import Dispatcher

KEYSPACE = Keyspace(name="default", mode="cp", history_ms=60_000)
GROUP, POSITION = 4, Position(1, 2, 200)
ABSENT_KEY = (0, [])


@pytest.fixture
def histories():
    return Mock(Histories, **{"recovery_position.return_value": POSITION, "recovery_records.return_value": ()})


def export(histories, after, read_result=ABSENT_KEY, on_corrupt=pytest.fail):
    """Return the export of one group whose linearizable read has ``read_result``."""
    dispatcher, done = Mock(Dispatcher), Mock()
    ChangeExport(histories, KEYSPACE, after, on_corrupt, done).start(dispatcher, [GROUP], 0.0, None)
    _, confirmed, *_ = dispatcher.begin.call_args.args
    confirmed([read_result], 1, 0.0, None)
    done.assert_called_once()
    return done.call_args.args[0]


def test_group_is_exported_only_if_its_linearizable_read_succeeds(histories):
    assert export(histories, {GROUP: POSITION}) == [ExportedChanges(GROUP, POSITION, False, b"")]
    assert export(histories, {GROUP: POSITION}, NoQuorum("no majority has answered")) == []


def test_group_gets_a_first_position_only_if_its_history_can_serve_a_recovery(histories):
    assert export(histories, {}) == [ExportedChanges(GROUP, POSITION, False, b"")]
    histories.recovery_position.return_value = None
    assert export(histories, {}) == []


def test_group_with_a_corrupt_history_is_reported_and_left_out(histories):
    histories.recovery_records.side_effect, on_corrupt = CorruptionError("a block is corrupt", "table", 0), Mock()
    assert export(histories, {GROUP: POSITION}, on_corrupt=on_corrupt) == []
    on_corrupt.assert_called_once_with([GROUP], 0.0, None)
