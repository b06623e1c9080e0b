"""Random calls of a collection agree with a sorted dictionary, or are refused by name."""

from inspect import isawaitable
from itertools import product
from random import Random

import pytest

from kvbus import BadRequest, Conflict, Unsupported

KEYSPACES = {
    f"{mode}-{placement}": {"mode": mode, "placement": placement}
    for mode in ("ap", "cp")
    for placement in ("keys", "tags", "one")
}
TENANTS = ("acme", "acme2", "acme#", "ac me", "")
CALLS_PER_RUN = 60


async def result_of(returned):
    """Return the result of either client's call, with an iterator as a list."""
    if isawaitable(returned):
        return await returned
    if hasattr(returned, "__anext__"):
        return [each async for each in returned]
    return list(returned) if hasattr(returned, "__next__") else returned


class Model:
    def __init__(self, collection, keyspace, hash_tag, rng):
        self.collection, self.hash_tag, self.rng = collection, hash_tag, rng
        self.mode, self.placement = keyspace.split("-")
        self.values, self.expiring = {}, set()

    async def call(self, method, *arguments, **options):
        return await result_of(getattr(self.collection, method)(*arguments, **options))

    def key(self, tenant=None):
        return self.rng.choice(TENANTS) if tenant is None else tenant, self.rng.randrange(-3, 12)

    def store(self, key, value):
        self.expiring.discard(key)
        self.values[key] = value
        if value is None:
            del self.values[key]

    async def put_many(self):
        items = {self.key(): self.rng.randrange(100) for _ in range(self.rng.randrange(12))}
        await self.call("put_many", self.rng.choice([items, items.items()]))
        for key, value in items.items():
            self.store(key, value)

    async def delete_many(self):
        keys = [self.key() for _ in range(self.rng.randrange(4))]
        await self.call("delete_many", keys)
        for key in keys:
            self.store(key, None)

    async def touch(self):
        key = self.key()
        assert await self.call("touch", key, ttl_ms=3_600_000) == (key in self.values)
        self.expiring |= {key} & self.values.keys()

    async def write_conditionally(self):
        key, value, is_stale = self.key(), self.rng.choice([None, 7]), self.rng.random() < 0.3
        entry = await self.call("entry", key)
        assert (entry and entry.value) == self.values.get(key)
        assert bool(entry and entry.ttl_ms) == (key in self.expiring)
        rev = entry.rev if entry else 0
        arguments = ("delete", key) if value is None else ("put", key, value)
        if self.mode == "ap":
            with pytest.raises(Unsupported, match=r"if_rev.*CP keyspace"):
                await self.call(*arguments, if_rev=rev)
        elif is_stale:
            with pytest.raises(Conflict):
                await self.call(*arguments, if_rev=rev + 1)
        else:
            await self.call(*arguments, if_rev=rev)
            self.store(key, value)

    async def list_range(self):
        rng = self.rng
        method = rng.choice(["page", "page", "items", "keys", "count", "clear"])
        tenant = rng.choice([None, *TENANTS])
        parts = () if tenant is None else (tenant,)
        order = {name: self.key(tenant) for name in ("start", "end") if rng.random() < 0.3}
        if method not in ("count", "clear") and rng.random() < 0.3:
            order["reverse"] = True
        if self.hash_tag:
            has_one_tag = parts or ("start" in order and "end" in order and order["start"][0] == order["end"][0])
            is_sorted = self.placement != "keys" and has_one_tag
        else:
            is_sorted = self.placement == "one"
        if self.placement == "one" and not is_sorted and [*order] == ["reverse"]:
            # The call reverses the stored order, and fails if that differs from the order of the keys.
            return
        if order and not is_sorted:
            with pytest.raises(BadRequest, match="placement"):
                await self.call(method, parts, **order)
            return
        keys = [
            key
            for key in sorted(self.values, reverse="reverse" in order)
            if key[: len(parts)] == parts
            and order.get("start", key) <= key
            and ("end" not in order or key < order["end"])
        ]
        if method in ("count", "clear"):
            assert await self.call(method, parts, **order) == len(keys)
            for key in keys if method == "clear" else ():
                self.store(key, None)
            return
        expected = keys if method == "keys" else [(key, self.values[key]) for key in keys]
        limit = rng.randint(1, 6)
        if method == "page" and self.hash_tag and parts and not is_sorted:
            try:
                found, is_sorted = await self.pages(parts, limit, order), True
            except BadRequest as error:
                if "placement" in str(error):
                    return
                raise
        elif method == "page":
            found = await self.pages(parts, limit, order)
        elif is_sorted and rng.random() < 0.5:
            found, expected = await self.call(method, parts, limit=limit, **order), expected[:limit]
        else:
            found = await self.call(method, parts, **order)
        assert (found if is_sorted else sorted(found)) == expected

    async def pages(self, parts, limit, order):
        pages = [await self.call("page", parts, limit=limit, **order)]
        while cursor := pages[-1].cursor:
            assert len(pages[-1].items) == limit
            pages.append(await self.call("page", parts, limit=limit, cursor=cursor, **order))
        return [item for page in pages for item in page.items]


@pytest.mark.asyncio
@pytest.mark.kvbus(mode="sim", keyspaces=KEYSPACES)
async def test_random_calls_agree_with_a_sorted_dictionary(kvbus_cluster):
    async with kvbus_cluster.async_client() as async_client:
        runs = product([kvbus_cluster.client(), async_client], KEYSPACES, [False, True])
        for number, (client, keyspace, hash_tag) in enumerate(runs):
            collection = client.collection(f"{number}/", int, keyspace=keyspace, hash_tag=hash_tag)
            model = Model(collection, keyspace, hash_tag, Random(f"{kvbus_cluster.seed} {number}"))
            calls = [model.put_many, model.delete_many, model.touch, model.write_conditionally, model.list_range]
            for call in model.rng.choices(calls, [3, 1, 1, 2, 6], k=CALLS_PER_RUN):
                await call()
            assert dict(await model.call("items")) == model.values
