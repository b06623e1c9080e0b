"""What tests of whole nodes share."""

from __future__ import annotations

import pytest

from kvbus_modes.ap.repair.anti_entropy import AntiEntropy


@pytest.fixture
def no_anti_entropy(monkeypatch: pytest.MonkeyPatch) -> None:
    """Leave copies different, for tests of what reads and repairs do about it."""
    monkeypatch.setattr(AntiEntropy, "exchange", lambda self, peer, out, urgent: None)
