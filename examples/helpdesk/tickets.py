"""The operations on tickets."""

from uuid import UUID

from kvbus import Page, Transaction
from store import Escalation, Store, Ticket

ESCALATE_AFTER_MS = 2000  # A real helpdesk would wait for hours.


def open_ticket(store: Store, tenant: str, ticket: Ticket, request_id: UUID) -> int:
    def add(t: Transaction) -> int:
        number = store.last_numbers.within(t).modify(tenant, lambda last: (last or 0) + 1)
        store.tickets.within(t).put((tenant, number), ticket)
        store.escalations.within(t).put(Escalation(tenant, number), delay_ms=ESCALATE_AFTER_MS)
        return number

    return store.client.transact(add, id=request_id, result_type=int)


def newest_tickets(store: Store, tenant: str, status: str, cursor: str | None) -> Page[Ticket]:
    return store.by_status.page((tenant, status), reverse=True, limit=50, cursor=cursor)
