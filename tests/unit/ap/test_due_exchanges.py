"""Which of two owners starts an exchange of anti-entropy, when it does, and with which priority."""

import pytest

from kvbus.core.pacing import WorkKind
from kvbus.core.tick import REPAIR_NOW, Tick
from kvbus_modes.ap.repair.anti_entropy import ANTI_ENTROPY_JOB, due_exchange

TRANSFER, ROUTINE = WorkKind.TRANSFER, WorkKind.ANTI_ENTROPY


@pytest.mark.parametrize(
    ("event", "lower_id", "higher_id", "rebuilding"),
    [
        ("nothing", None, None, None),
        (ANTI_ENTROPY_JOB, ROUTINE, None, TRANSFER),
        (REPAIR_NOW, TRANSFER, None, TRANSFER),
        ("local reconnect", TRANSFER, None, TRANSFER),
        ("remote reconnect", ROUTINE, None, TRANSFER),
    ],
)
def test_node_with_the_lower_id_or_a_rebuild_starts_the_exchange(event, lower_id, higher_id, rebuilding):
    tick = Tick(0.0, 0)
    if event in (ANTI_ENTROPY_JOB, REPAIR_NOW):
        tick.jobs.append(event)
    link = {"has_reconnected": "reconnect" in event, "is_remote": "remote" in event}
    assert due_exchange(tick, has_lower_id=True, is_rebuilding=False, **link) is lower_id
    assert due_exchange(tick, has_lower_id=False, is_rebuilding=False, **link) is higher_id
    assert due_exchange(tick, has_lower_id=False, is_rebuilding=True, **link) is rebuilding


def test_rebuild_starts_its_exchanges_at_once():
    tick = Tick(0.0, 0)
    tick.is_rebuilding = True
    kind = due_exchange(tick, has_lower_id=False, is_rebuilding=True, has_reconnected=False, is_remote=True)
    assert kind is TRANSFER
