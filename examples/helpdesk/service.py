"""The helpdesk's HTTP service. A real one would take the tenant from the caller's session."""

import sys
from datetime import UTC, datetime
from uuid import UUID

import uvicorn
from fastapi import FastAPI, HTTPException, Request
from fastapi.responses import JSONResponse

from kvbus import ClientError
from store import Store, Ticket, User
from tickets import newest_tickets, open_ticket
from users import sign_up

store, app = Store(), FastAPI()


@app.put("/{tenant}/requests/{request_id}")
def add_ticket(tenant: str, request_id: UUID, subject: str):
    return {"number": open_ticket(store, tenant, Ticket(subject, datetime.now(UTC)), request_id)}


@app.get("/{tenant}/tickets")
def list_tickets(tenant: str, status: str, cursor: str | None = None):
    page = newest_tickets(store, tenant, status, cursor)
    return {"subjects": [ticket.subject for _, ticket in page.items], "cursor": page.cursor}


@app.post("/{tenant}/users")
def add_user(tenant: str, email: str, name: str):
    if not sign_up(store, tenant, email, User(name)):
        raise HTTPException(409, "the address is taken")
    return {"name": name}


@app.exception_handler(ClientError)
def report_failure(_: Request, error: ClientError):
    # The status 503 asks the caller to repeat the request, which would not fix these errors.
    final_statuses = {"bad_request": 400, "too_large": 413, "possibly_undone": 409}
    return JSONResponse({"detail": error.code}, final_statuses.get(error.code, 503))


if __name__ == "__main__":
    uvicorn.run(app, port=int(sys.argv[1]))
