"""The helpdesk's types, and the places where they are stored."""

import os
from dataclasses import dataclass
from datetime import datetime

from kvbus import Client


@dataclass
class Ticket:
    subject: str
    opened: datetime
    status: str = "open"


@dataclass
class User:
    name: str


@dataclass
class Escalation:
    tenant: str
    number: int


class Store:
    def __init__(self, url: str | None = None) -> None:
        self.client = Client.from_url(url or os.environ["HELPDESK_URL"], retry_writes=True, deadline_ms=15_000)
        self.tickets = self.client.collection("ticket/", Ticket, hash_tag=True)
        self.last_numbers = self.client.collection("number/", int, hash_tag=True)
        self.users = self.client.collection("user/", User, hash_tag=True)
        self.tenant_by_email = self.client.collection("email/", str)
        self.by_status = self.tickets.index("status", "opened")
        self.escalations = self.client.queue("escalation/", Escalation)

    def set_up(self) -> None:
        """Create the indexes unless they exist. A queue creates its own when it is first read."""
        self.by_status.create()
        print(self.escalations.stats())


if __name__ == "__main__":
    Store().set_up()
