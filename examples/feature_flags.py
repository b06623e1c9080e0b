"""Feature flags with an audit history, and a bounded pool of workers that obey them. See test_feature_flags.py."""

import asyncio
from dataclasses import dataclass

from kvbus import AsyncClient, AsyncTransaction

URL = "kvbus://127.0.0.1:7400,127.0.0.1:7410/shop"
WORKERS = 2


@dataclass
class Flag:
    is_enabled: bool
    author: str
    version: int


class Shop:
    def __init__(self, url: str) -> None:
        self.client = AsyncClient.from_url(url, retry_writes=True, deadline_ms=30_000)
        self.flags = self.client.collection("flag/", Flag, hash_tag=True)
        self.audit = self.client.collection("audit/", Flag, hash_tag=True)
        self.orders = self.client.collection("order/", str, hash_tag=True)

    async def set_flag(self, tenant: str, name: str, author: str, *, is_enabled: bool) -> None:
        """Change a flag and record the change, in one transaction."""

        async def change(t: AsyncTransaction) -> None:
            old = await self.flags.within(t).get((tenant, name))
            new = Flag(is_enabled, author, old.version + 1 if old else 1)
            self.flags.within(t).put((tenant, name), new)
            self.audit.within(t).put((tenant, name, new.version), new)

        await self.client.transact(change)

    async def history(self, tenant: str, name: str) -> list[Flag]:
        """Return the last ten changes of a flag, newest first."""
        return [flag async for _, flag in self.audit.items((tenant, name), reverse=True, limit=10)]

    async def process_orders(self, tenant: str, numbers: range) -> None:
        """Process orders. All processes together run at most ``WORKERS`` of a tenant's orders at once."""
        async with self.flags.mirror((tenant,)) as flags:

            async def process(number: int) -> None:
                pool = f"workers/{self.orders.hash_tag(tenant)}"
                async with self.client.semaphore(pool, WORKERS, ttl_ms=30_000) as permit:
                    flag = flags.get((tenant, "new checkout"))  # Reading the mirror sends no request.
                    checkout = "new" if flag and flag.is_enabled else "old"
                    await asyncio.sleep(0.1)  # The worker does its work here.
                    await self.client.transact(
                        lambda t: self.orders.within(t).put((tenant, number), checkout), fence=permit
                    )

            await asyncio.gather(*map(process, numbers))


async def main() -> None:
    shop = Shop(URL)
    async with shop.client:
        for collection in (shop.flags, shop.audit, shop.orders):
            await collection.clear(("acme",))
        await shop.set_flag("acme", "new checkout", "anna", is_enabled=False)
        await shop.process_orders("acme", range(3))
        await shop.set_flag("acme", "new checkout", "ben", is_enabled=True)
        await shop.process_orders("acme", range(3, 6))
        print("checkouts:", *[checkout async for _, checkout in shop.orders.items(("acme",))])
        for flag in await shop.history("acme", "new checkout"):
            print(flag)


if __name__ == "__main__":
    asyncio.run(main())
