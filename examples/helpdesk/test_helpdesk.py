"""The helpdesk under random faults."""

from datetime import UTC, datetime
from uuid import uuid4

import pytest

from store import Store, Ticket
from tickets import open_ticket
from worker import escalate


@pytest.mark.kvbus(keyspaces={"helpdesk": {"mode": "cp", "placement": "tags"}})
def test_each_ticket_is_numbered_once_and_escalated(kvbus_cluster):
    store = Store(kvbus_cluster.url(keyspace="helpdesk"))
    store.set_up()
    with kvbus_cluster.random_faults():
        numbers = [open_ticket(store, "acme", Ticket("Help", datetime.now(UTC)), uuid4()) for _ in range(3)]
        for job in store.escalations.consume():
            escalate(store, job)
            if store.by_status.count(("acme", "open")) == 0:
                break
    assert numbers == [1, 2, 3]
    assert [ticket.status for _, ticket in store.tickets.items(("acme",))] == ["escalated"] * 3
