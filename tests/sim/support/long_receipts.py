"""Receipts in the long form, which earlier versions have stored."""

from contextlib import contextmanager
from unittest.mock import patch

from kvbus_modes.cp.raft import receipts


@contextmanager
def long_receipts():
    """Let every leader store its receipts under long keys."""
    prefixes = receipts._hour_prefixes
    with patch.object(receipts, "_hour_prefixes", lambda head, hour, _: prefixes(head, hour, False)):
        yield
