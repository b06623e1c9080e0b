"""A web shop with carts in an AP keyspace and accounts in a CP keyspace.

Usage: python shop.py HTTP_PORT KVBUS_URL. docs/getting-started/shop.md explains the program.
"""

import sys
from uuid import uuid4

import uvicorn
from starlette.applications import Starlette
from starlette.exceptions import HTTPException
from starlette.requests import Request
from starlette.responses import PlainTextResponse
from starlette.routing import Route

from kvbus import Client, ClientError, Transaction

PRICES = {"beer": 3, "crisps": 2, "wine": 9}
Cart = dict[str, str]  # maps the unique id of each line to its item


def union(versions: list[Cart]) -> Cart:
    return {line: item for cart in versions for line, item in cart.items()}


def create_shop(client: Client) -> Starlette:
    carts = client.collection("cart/", Cart, keyspace="carts", merge=union)
    accounts = client.collection("account/", int, keyspace="accounts")
    payments = client.collection("payment/", int, keyspace="accounts")

    def show_cart(request: Request) -> PlainTextResponse:
        cart = carts.get(request.path_params["user"]) or {}
        return PlainTextResponse(f"cart: {sorted(cart.values())}\n")

    def add_item(request: Request) -> PlainTextResponse:
        user, item = request.path_params["user"], request.path_params["item"]
        if item not in PRICES:
            raise HTTPException(404, "no such item\n")
        line = {uuid4().hex: item}
        cart = carts.modify(user, lambda old: (old or {}) | line)
        return PlainTextResponse(f"cart: {sorted(cart.values())}\n")

    def check_out(request: Request) -> PlainTextResponse:
        user = request.path_params["user"]
        cart = carts.get(user) or {}

        def pay(t: Transaction) -> str:
            due = {line: PRICES[item] for line, item in cart.items() if payments.within(t).get(line) is None}
            total, balance = sum(due.values()), accounts.within(t).get(user) or 0
            if balance < total:
                raise HTTPException(402, "insufficient funds\n")
            for line, price in due.items():
                payments.within(t).put(line, price)
            accounts.within(t).put(user, balance - total)
            return f"paid {total}, balance {balance - total}"

        receipt = client.transact(pay, keyspace="accounts")
        try:
            carts.modify(user, lambda old: {line: item for line, item in (old or {}).items() if line not in cart})
        except ClientError:
            receipt += ", but the cart may not be empty"
        return PlainTextResponse(f"{receipt}\n")

    def report(request: Request, error: Exception) -> PlainTextResponse:
        assert isinstance(error, ClientError)
        outcome = "refused" if error.definite else "outcome unknown"
        return PlainTextResponse(f"{outcome}: {error.code}\n", 503)

    routes = [
        Route("/{user}/cart", show_cart),
        Route("/{user}/cart/{item}", add_item, methods=["POST"]),
        Route("/{user}/checkout", check_out, methods=["POST"]),
    ]
    return Starlette(routes=routes, exception_handlers={ClientError: report})


if __name__ == "__main__":
    with Client.from_url(sys.argv[2], retry_writes=True) as client:
        uvicorn.run(create_shop(client), host="127.0.0.1", port=int(sys.argv[1]))
