"""A worker that escalates the tickets that are still open when their job is due."""

from dataclasses import replace

from kvbus import Job, Transaction
from store import Escalation, Store, Ticket


def escalate(store: Store, job: Job[Escalation]) -> None:
    key = (job.value.tenant, job.value.number)

    def change(ticket: Ticket | None) -> Ticket:
        if ticket is None:
            raise LookupError(f"the ticket {key} does not exist")
        return replace(ticket, status="escalated") if ticket.status == "open" else ticket

    def finish(t: Transaction) -> None:
        store.tickets.within(t).modify(key, change)
        job.ack(t)

    with job:
        store.client.transact(finish)


if __name__ == "__main__":
    store = Store()
    for job in store.escalations.consume():
        escalate(store, job)
