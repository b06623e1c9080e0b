"""Replace the siblings of every cart of shop.py with their union, so that the keyspace can switch to CP.

Usage: python merge_carts.py KVBUS_URL.
"""

import sys

from shop import Cart, union

from kvbus import Client

with Client.from_url(sys.argv[1]) as client:
    carts = client.collection("cart/", Cart, merge=union)
    for user, _ in carts.items():
        print(user, sorted(carts.modify(user, lambda cart: cart or {}).values()))
