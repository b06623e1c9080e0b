"""Former names in the test tools keep working."""

from __future__ import annotations

from kvbus.testing import recorder
from kvbus.testing.harness import cluster


def test_renamed_classes_are_found_under_their_old_names() -> None:
    assert cluster.Trouble is cluster.Fault
    assert (recorder.Asked, recorder.Told) == (recorder.RequestFields, recorder.ReplyFields)
