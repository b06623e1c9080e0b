"""Replace the siblings of every cart of shop.py with their union, so that the keyspace can switch to CP."""

from shop import union

from kvbus import Client

with Client.from_url("kvbus://127.0.0.1:7400,127.0.0.1:7410/carts") as client:
    carts = client.collection("cart/", set[str], merge=union)
    for user, _ in carts.items():
        print(user, sorted(carts.modify(user, lambda cart: cart or set())))
