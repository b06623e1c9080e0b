"""Fixtures shared by the simulator tests."""

import pytest

from kvbus_modes.ap.repair.anti_entropy import AntiEntropy


@pytest.fixture
def no_anti_entropy(monkeypatch: pytest.MonkeyPatch) -> None:
    """Disable anti-entropy, so that tests can observe how reads and repairs handle diverged replicas."""
    monkeypatch.setattr(AntiEntropy, "exchange", lambda self, peer, out, kind: None)


@pytest.fixture
def as_learners(monkeypatch):
    """Start the replicas of new Raft groups as learners, as a node does that cannot rule out lost votes."""
    monkeypatch.setattr("kvbus.identity.readiness.Readiness.record_document", lambda *arguments: None)
