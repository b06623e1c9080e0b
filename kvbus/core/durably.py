"""An alias of :mod:`kvbus.core.commit_waiters` that keeps the imports of plug-ins working."""

from kvbus.core.commit_waiters import CommitWaiters as Durably
from kvbus.core.commit_waiters import Durable

__all__ = ["Durable", "Durably"]
