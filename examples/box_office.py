"""A service with four bugs that appear only under faults, and its corrected version. See test_box_office.py."""

import asyncio
import random
from datetime import UTC, datetime, timedelta
from uuid import uuid4

from kvbus import AsyncClient, ClientError, Conflict


async def retry(call):
    while True:
        try:
            return await call()
        except Conflict:
            raise
        except ClientError:
            await asyncio.sleep(random.uniform(0.1, 0.5))


class BoxOffice:
    def __init__(self, client: AsyncClient):
        self.client = client

    async def join_waiting_list(self, name):  # A lost update: the put replaces names that the get has missed.
        names = {*await self.waiting_list(), name}
        await retry(lambda: self.client.put("waiting", ",".join(sorted(names)), keyspace="lists"))

    async def waiting_list(self):
        reply = await retry(lambda: self.client.get("waiting", keyspace="lists"))
        return {name for value in reply.values for name in value.decode().split(",")}

    async def charge(self, name, amount):  # A blind retry: an increment that timed out may have been applied.
        await retry(lambda: self.client.incr(f"bill/{name}", amount))

    async def revoke(self, ticket):
        await retry(lambda: self.client.put(ticket, "revoked", keyspace="default"))

    async def admits(self, ticket):  # A stale read: an isolated node answers from its own replica.
        return not (await retry(lambda: self.client.get(ticket, keyspace="default"))).values

    async def buy(self, seat, name):
        """Hold a seat for three seconds, take the payment, and return a ticket. Return None if the seat is taken."""
        reply = await retry(lambda: self.client.get(seat))
        if reply.value == b"sold" or (reply.value and reply.value.decode() > datetime.now(UTC).isoformat()):
            return None
        try:
            hold = await self.client.cas(seat, (datetime.now(UTC) + timedelta(seconds=3)).isoformat(), rev=reply.rev)
            await self.charge(name, 10)
            await self.sell(seat, hold)
        except ClientError:
            return None
        return f"ticket/{uuid4()}"

    async def sell(self, seat, hold):  # An expired hold: another customer may have the seat by now.
        await retry(lambda: self.client.put(seat, "sold"))


class CorrectedBoxOffice(BoxOffice):
    async def join_waiting_list(self, name):
        await retry(lambda: self.client.add("waiting", name, keyspace="lists"))

    async def waiting_list(self):
        return {name.decode() for name in await retry(lambda: self.client.members("waiting", keyspace="lists"))}

    async def charge(self, name, amount):
        payment = uuid4().hex
        await retry(lambda: self.client.incr(f"bill/{name}", amount, id=payment))

    async def revoke(self, ticket):
        await retry(lambda: self.client.put(ticket, "revoked"))

    async def admits(self, ticket):
        return not (await retry(lambda: self.client.get(ticket))).values

    async def sell(self, seat, hold):
        sale = uuid4().hex
        await retry(lambda: self.client.txn(expect={seat: hold.rev}, put={seat: "sold"}, id=sale))
