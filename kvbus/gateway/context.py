"""The state that the gateway's listeners share."""

from __future__ import annotations

from ssl import SSLContext
from typing import NamedTuple

from kvbus.gateway.metrics import Metrics
from kvbus.gateway.settings import Settings
from kvbus.gateway.users import Users


class Gateway(NamedTuple):
    """The settings, users, metrics and TLS context of a running gateway. ``tls`` is None without TLS."""

    settings: Settings
    users: Users
    metrics: Metrics
    tls: SSLContext | None
