"""A web shop with carts in an AP keyspace and accounts in a CP keyspace.

Usage: python shop.py HTTP_PORT KVBUS_URL. docs/getting-started/shop.md explains the program.
"""

import sys

import uvicorn
from starlette.applications import Starlette
from starlette.exceptions import HTTPException
from starlette.requests import Request
from starlette.responses import PlainTextResponse
from starlette.routing import Route

from kvbus import Client, ClientError

PRICES = {"beer": 3, "crisps": 2, "wine": 9}


def union(versions: list[set[str]]) -> set[str]:
    return set().union(*versions)


def create_shop(client: Client) -> Starlette:
    carts = client.collection("cart/", set[str], keyspace="carts", merge=union)
    accounts = client.collection("account/", int, keyspace="accounts")

    def show_cart(request: Request) -> PlainTextResponse:
        cart = carts.get(request.path_params["user"]) or set()
        return PlainTextResponse(f"cart: {sorted(cart)}\n")

    def add_item(request: Request) -> PlainTextResponse:
        user, item = request.path_params["user"], request.path_params["item"]
        if item not in PRICES:
            raise HTTPException(404, "no such item\n")
        cart = carts.modify(user, lambda old: (old or set()) | {item})
        return PlainTextResponse(f"cart: {sorted(cart)}\n")

    def check_out(request: Request) -> PlainTextResponse:
        user = request.path_params["user"]
        bought = carts.get(user) or set()
        total = sum(PRICES[item] for item in bought)

        def charge(balance: int | None) -> int:
            if balance is None or balance < total:
                raise HTTPException(402, "insufficient funds\n")
            return balance - total

        balance = accounts.modify(user, charge)
        try:
            carts.modify(user, lambda old: (old or set()) - bought)
        except ClientError:
            return PlainTextResponse(f"paid {total}, balance {balance}, but the cart may not be empty\n")
        return PlainTextResponse(f"paid {total}, balance {balance}\n")

    def report(request: Request, error: Exception) -> PlainTextResponse:
        assert isinstance(error, ClientError)
        outcome = "refused" if error.definite else "outcome unknown"
        return PlainTextResponse(f"{outcome}: {error.code}\n", 503)

    routes = [
        Route("/{user}/cart", show_cart),
        Route("/{user}/cart/{item}", add_item, methods=["PUT"]),
        Route("/{user}/checkout", check_out, methods=["POST"]),
    ]
    return Starlette(routes=routes, exception_handlers={ClientError: report})


if __name__ == "__main__":
    with Client.from_url(sys.argv[2], retry_writes=True) as client:
        uvicorn.run(create_shop(client), host="127.0.0.1", port=int(sys.argv[1]))
