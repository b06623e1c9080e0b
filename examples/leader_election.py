"""Leader election: run this program in several terminals, each with its own name, and then stop the leader.

The holder of a lock in a CP keyspace is the leader. If the leader dies, its lock expires and another candidate takes
over. The fencing token grows with every new leader, so other systems can reject a late write from an earlier leader.
"""

import sys
from contextlib import suppress

from kvbus import Client, LockLost

URL = "kvbus://127.0.0.1:7400,127.0.0.1:7410/accounts"
TTL_MS = 10_000


def campaign(client: Client, name: str) -> None:
    """Wait to become the leader, and lead until the lock is lost."""
    print(f"{name} is a candidate", flush=True)
    try:
        with client.lock("leader", ttl_ms=TTL_MS, value=name) as term:
            print(f"{name} is the leader, with the fencing token {term.token}", flush=True)
            while not term.wait_lost(timeout_ms=1_000):
                pass  # The leader does its work here, and sends the token with every write to another system.
    except LockLost:
        print(f"{name} is no longer the leader", flush=True)


def main() -> None:
    """Campaign until Ctrl-C is pressed, which releases the lock at once."""
    if len(sys.argv) != 2:
        sys.exit("usage: python leader_election.py NAME")
    with Client.from_url(URL) as client, suppress(KeyboardInterrupt):
        while True:
            campaign(client, sys.argv[1])


if __name__ == "__main__":
    main()
