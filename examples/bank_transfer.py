"""Concurrent bank transfers that never lose money and are never applied twice.

Each transfer is a transaction in a CP keyspace. Its id makes it safe to repeat after a timeout.
"""

from concurrent.futures import ThreadPoolExecutor
from uuid import uuid4

from kvbus import Client, RequestTimeout, Transaction, TxnConflict

URL = "kvbus://127.0.0.1:7400,127.0.0.1:7410/accounts"


class InsufficientFunds(Exception):
    """The source account does not cover the amount."""


def transfer(client: Client, source: str, target: str, amount: int) -> bool:
    """Move ``amount`` between two accounts exactly once. Return False if the source does not cover it."""

    def move(transaction: Transaction) -> None:
        # This function runs again if another transfer has changed one of the accounts in the meantime.
        balance = int(transaction.get(source) or 0)
        if balance < amount:
            raise InsufficientFunds
        transaction.put(source, str(balance - amount))
        transaction.put(target, str(int(transaction.get(target) or 0) + amount))

    transfer_id = str(uuid4())
    while True:
        try:
            client.transact(move, id=transfer_id)
        except InsufficientFunds:
            return False
        except RequestTimeout, TxnConflict:
            continue  # If an earlier attempt was applied after all, the id prevents a second transfer.
        return True


def main() -> None:
    """Try twelve transfers of 10 from an account that holds 100, four at a time."""
    with Client.from_url(URL) as client, ThreadPoolExecutor(4) as threads:
        client.txn(put={"anna": "100", "ben": "0"})
        results = list(threads.map(lambda _: transfer(client, "anna", "ben", 10), range(12)))
        print(f"{results.count(True)} transfers succeeded, and {results.count(False)} were refused")
        anna, ben = (int(reply.value or 0) for reply in client.txn(get=["anna", "ben"]).reads)
        print(f"anna has {anna}, and ben has {ben}")


if __name__ == "__main__":
    main()
