"""What a service manager such as systemd hears of a node that it has started. Source: sd_notify(3)."""

from __future__ import annotations

import os
import socket
from contextlib import suppress


def tell_serving() -> None:
    """Say that the node serves, to whoever waits for that."""
    address = os.environ.get("NOTIFY_SOCKET", "")
    if address.startswith(("/", "@")):
        # The node serves all the same where nobody takes the message.
        with suppress(OSError), socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as way:
            way.sendto(b"READY=1", address.replace("@", "\0", 1) if address[0] == "@" else address)
