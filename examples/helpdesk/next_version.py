"""The next version of the helpdesk, whose tickets have a priority, opens a ticket."""

from dataclasses import dataclass
from datetime import UTC, datetime
from uuid import uuid4

from store import Store, Ticket
from tickets import open_ticket


@dataclass
class TicketWithPriority(Ticket):
    priority: str = "normal"


store = Store()
store.tickets = store.client.collection("ticket/", TicketWithPriority, hash_tag=True)
open_ticket(store, "acme", TicketWithPriority("Fire", datetime.now(UTC), priority="urgent"), uuid4())
print([ticket.priority for _, ticket in store.tickets.items(("acme",))])
