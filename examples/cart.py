"""A shopping cart that both sides of a network partition change, and that merges by itself afterwards.

The cart is a set in a typed AP keyspace. The program creates the network partition with the ``kvbus`` command.
"""

import subprocess
import time

from kvbus import Client

N1, N2 = "127.0.0.1:7400", "127.0.0.1:7410"
CART = "cart/anna"


def kvbus(*arguments: str) -> None:
    """Run a ``kvbus`` command against the cluster."""
    subprocess.run(["kvbus", *arguments, "--connect", f"{N1},{N2}"], check=True, stdout=subprocess.DEVNULL)


def show(client: Client, when: str) -> None:
    """Print the cart as one node sees it."""
    print(f"{when}: {b', '.join(sorted(client.members(CART))).decode()}")


def main() -> None:
    """Change the cart on both sides of a network partition, and then heal the network partition."""
    # With direct routing, each client stays on its own side of the network partition.
    with (
        Client(N1, keyspace="carts", routing="direct") as phone,
        Client(N2, keyspace="carts", routing="direct") as laptop,
    ):
        phone.delete(CART, cl="all")
        phone.add(CART, "beer", "crisps", cl="all")
        show(phone, "before the network partition")

        kvbus("partition", "n1 | n2,n3")
        try:
            phone.remove(CART, "crisps")
            laptop.add(CART, "wine")
            show(phone, "the phone sees")
            show(laptop, "the laptop sees")
        finally:
            kvbus("heal")

        # The nodes reconnect and exchange the writes that they have missed.
        while phone.members(CART) != laptop.members(CART):
            time.sleep(0.1)
        show(phone, "after the network partition")


if __name__ == "__main__":
    main()
