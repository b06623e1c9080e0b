"""The part of the demo's network partition in which a shopping cart, stored as a set, merges by itself."""

from rich.console import Console

from kvbus.cli.demo.results import check
from kvbus.client import Client

KEYSPACE = "carts"
SETTINGS = {"mode": "ap", "typed": True}
_KEY = "cart/anna"


def create(client: Client) -> None:
    """Store the cart on all replicas, before the network partition."""
    client.add(_KEY, "beer", "crisps", cl="all", keyspace=KEYSPACE)


def change_on_both_sides(minority: Client, majority: Client) -> None:
    """Remove an item on one side of the network partition, and add an item on the other side."""
    minority.remove(_KEY, "crisps", keyspace=KEYSPACE)
    majority.add(_KEY, "wine", keyspace=KEYSPACE)
    check(minority.members(_KEY, keyspace=KEYSPACE) == {b"beer"}, "the minority side sees only its removal")
    items = majority.members(_KEY, keyspace=KEYSPACE)
    check(items == {b"beer", b"crisps", b"wine"}, "the majority side sees only its addition")


def show_merged(client: Client, console: Console) -> None:
    """Read the cart after the network partition has healed."""
    items = client.members(_KEY, cl="all", keyspace=KEYSPACE)
    check(items == {b"beer", b"wine"}, "the cart has the added item and lacks the removed one")
    console.print("   AP set: a cart held beer and crisps; n1 removed crisps while n2 added wine")
    console.print(f"           the cart merged by itself into [cyan]{b', '.join(sorted(items)).decode()}[/]")
