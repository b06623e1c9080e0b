"""A mirror is a local copy of a collection. The tests with random faults accept ``--kvbus-seeds``."""

import asyncio
import random
from contextlib import suppress
from threading import Lock
from typing import Annotated
from uuid import UUID, uuid4

import pytest
from pydantic import AfterValidator, BaseModel, Field, PrivateAttr, model_validator

from kvbus import ClientError, InvalidValue, Siblings
from kvbus.client.collection.mirror import MirrorState

pytestmark = [
    pytest.mark.asyncio,
    pytest.mark.kvbus(mode="sim", keyspaces={"shop": {"mode": "cp", "placement": "tags"}, "typed": {"typed": True}}),
]
CATCH_UP_SECONDS = 8


async def mirror_and_store_after_faults(cluster, keyspace):
    async def write(numbers):
        for _ in range(20):
            key = "acme", random.randrange(12)
            with suppress(ClientError):
                await (numbers.delete(key) if random.random() < 0.4 else numbers.put(key, random.randrange(100)))
            await asyncio.sleep(random.uniform(0, 0.5))

    async with cluster.async_client("n1") as first, cluster.async_client("n2") as second:
        collections = [
            each.collection("n/", int, keyspace=keyspace, hash_tag=True, merge=max) for each in (first, second)
        ]
        await collections[0].put_many({("acme", number): 0 for number in range(12)} | {("acme2", 0): 0})
        async with collections[0].mirror(("acme",)) as mirror:
            with cluster.random_faults():
                await asyncio.gather(*map(write, collections))
            cluster.wait_converged()
            await asyncio.sleep(CATCH_UP_SECONDS)
            return mirror.copy(), {key: value async for key, value in collections[1].items(("acme",))}


@pytest.mark.parametrize("keyspace", ["default", "shop"])
async def test_a_mirror_equals_the_store_after_the_faults_end(kvbus_cluster, keyspace):
    mirrored, stored = await mirror_and_store_after_faults(kvbus_cluster, keyspace)
    assert mirrored == stored


async def test_the_check_finds_a_mirror_that_ignores_deletions(kvbus_cluster, monkeypatch):
    def apply(mirror, change, original=MirrorState._apply):
        return original(mirror, change) if change.key is None or change.value is not None else False

    monkeypatch.setattr(MirrorState, "_apply", apply)
    mirrored, stored = await mirror_and_store_after_faults(kvbus_cluster, "shop")
    assert mirrored != stored


async def test_a_key_raises_what_a_get_would_raise_until_it_is_repaired(kvbus_cluster):
    async with kvbus_cluster.async_client() as client:
        numbers = client.collection("n/", int)
        await client.put_many({"n/a": "1", "n/b": "2", "n/c": "3", "n/no key": "4"})
        async with numbers.mirror() as running:
            await asyncio.gather(client.put("n/a", "text"), client.put("n/b", "3", ctx=b""))
            await asyncio.sleep(1)
            async with numbers.mirror() as new:
                for mirror in (running, new):
                    assert (sorted(mirror), mirror["c"], "text" in repr(mirror)) == (["a", "b", "c"], 3, True)
                    with pytest.raises(InvalidValue):
                        mirror.get("a")
                    with pytest.raises(Siblings):
                        mirror.get("b")
                    for read in (mirror.items, mirror.values, mirror.copy):
                        with pytest.raises((InvalidValue, Siblings)):
                            read()
            await asyncio.gather(client.delete("n/a"), client.put("n/b", "5"))
            await asyncio.sleep(1)
            assert running == {"b": 5, "c": 3}


async def test_a_set_is_an_invalid_value_and_no_deletion(kvbus_cluster):
    async with kvbus_cluster.async_client(keyspace="typed") as client:
        await client.add("n/a", "member")
        async with client.collection("n/").mirror() as mirror:
            with pytest.raises(InvalidValue):
                mirror.get("a")


async def test_a_mirror_that_skips_invalid_values_keeps_the_previous_ones(kvbus_cluster, caplog):
    async with kvbus_cluster.async_client() as client:
        await client.put_many({"n/a": "1", "n/b": "2", "n/c": "private", "n/no key": "4"})
        async with client.collection("n/", int).mirror(on_invalid="skip") as mirror:
            assert mirror == {"a": 1, "b": 2}
            await asyncio.gather(client.put("n/a", "private"), client.put("n/b", "3", ctx=b""), client.put("n/c", "5"))
            await asyncio.sleep(1)
            assert (mirror["a"], mirror["c"]) == (1, 5)
            with pytest.raises(Siblings):
                mirror.get("b")
            await client.put("n/b", "private")
            await asyncio.sleep(1)
            assert mirror["b"] == 2
    assert [name in caplog.text for name in ("'a'", "'c'", "no key", "private")] == [True] * 3 + [False]


async def test_a_mirror_keeps_its_state_during_an_outage_and_reports_its_age(kvbus_cluster):
    async with kvbus_cluster.async_client("n1", keyspace="shop") as client:
        await client.put("n/a", "1")
        async with client.collection("n/", int).mirror() as mirror:
            for _ in range(20):
                await asyncio.sleep(0.3)
                assert mirror.age_ms < 2000
            with kvbus_cluster.partition("n1 | n2 | n3"):
                await asyncio.sleep(10)
                assert (mirror["a"], mirror.age_ms > 7000) == (1, True)
            await asyncio.sleep(CATCH_UP_SECONDS)
            assert mirror.age_ms < 2000


async def test_a_mirror_that_nothing_keeps_current_cannot_be_read(kvbus_cluster, caplog):
    async with kvbus_cluster.async_client() as client:
        mirror = client.collection("n/", int, merge=lambda _: 1 // 0).mirror()
        with pytest.raises(RuntimeError, match="inside its with block"):
            mirror.get("a")
        async with mirror:
            await asyncio.gather(client.put("n/a", "1", ctx=b""), client.put("n/a", "2", ctx=b""))
            await asyncio.sleep(1)
            with pytest.raises(RuntimeError, match=r"has stopped.*by zero"):
                len(mirror)
            assert "a mirror has stopped" in caplog.text
        with pytest.raises(RuntimeError, match="inside its with block"):
            list(mirror)
        async with client.collection("other/").mirror() as mirror:
            await client.close()
            await asyncio.sleep(0.1)
            with pytest.raises(RuntimeError, match="client was closed"):
                mirror.get("a")


async def test_changing_a_value_does_not_change_the_mirror(kvbus_cluster):
    async with kvbus_cluster.async_client() as client:
        lists = client.collection("n/")
        await lists.put("a", [[]])
        async with lists.mirror() as mirror:
            for value in (
                mirror["a"],
                mirror.get("a"),
                mirror.copy()["a"],
                *mirror.values(),
                dict(mirror.items())["a"],
            ):
                value[0].append(1)
            assert mirror == {"a": [[]]}


async def test_a_value_stays_readable_if_its_validator_changes_its_mind(kvbus_cluster):
    zones = {"Europe/Berlin": "known"}
    async with kvbus_cluster.async_client() as client:
        shops = client.collection("n/", list[Annotated[str, AfterValidator(lambda zone: zones[zone] and zone)]])
        await client.put_many({"n/a": '["Europe/Berlin"]', "n/b": '["Europe/Berln"]'}, raise_on_error=True)
        async with shops.mirror(on_invalid="skip") as mirror:
            zones.clear()
            assert mirror == {"a": ["Europe/Berlin"]}


@pytest.mark.parametrize("ending", ["delete", "put without a TTL"])
async def test_a_watch_forgets_the_ttl_that_a_key_no_longer_has(kvbus_cluster, ending):
    async with kvbus_cluster.async_client(keyspace="shop") as client:
        jobs, keys = client.collection("job/{a}/", int), [*map(str, range(50))]
        async with jobs.mirror() as mirror:
            await jobs.put_many(dict.fromkeys(keys, 1), ttl_ms=86_400_000)
            await jobs.put("short", 1, ttl_ms=1000)
            await asyncio.sleep(0.2)
            await (jobs.delete_many(keys) if ending == "delete" else jobs.put_many(dict.fromkeys(keys, 2)))
            await asyncio.sleep(2)
            ((feed,),) = [running.feeds for running in client._machine.watches.running]
            assert ("short" in mirror, feed.node._reread_at) == (False, {})
            # Cancelled entries may make up half of the heap, which held only the short TTL besides them.
            assert len(feed.node._rereads) <= 1


class Rollout(BaseModel):
    percents: list[int]
    salt: UUID = Field(default_factory=uuid4)


class Limit(BaseModel):
    rates: list[int]
    _lock = PrivateAttr(default_factory=Lock)


SERVICE = object()


class Route(BaseModel):
    _service = PrivateAttr(default_factory=lambda: SERVICE)
    _loaded_as = PrivateAttr(default_factory=uuid4)


async def test_a_read_does_not_copy_the_service_to_which_a_value_refers(kvbus_cluster):
    async with kvbus_cluster.async_client(keyspace="shop") as client:
        await client.put("route/api", "{}")
        async with client.collection("route/", Route).mirror() as routes:
            assert routes["api"]._service is SERVICE


async def test_a_read_does_not_copy_a_shared_private_attribute(kvbus_cluster):
    cache = {}

    class Cached(Rollout):
        _cache = PrivateAttr(default_factory=lambda: cache)

    async with kvbus_cluster.async_client(keyspace="shop") as client:
        await client.put("flag/search", '[{"percents":[10]}]')
        async with client.collection("flag/", list[Cached]).mirror() as flags:
            assert flags["search"][0]._cache is cache


@pytest.mark.parametrize("exclude", [True, False])
async def test_a_read_derives_a_field_from_the_current_time(kvbus_cluster, exclude):
    now = [1]

    class Offer(BaseModel):
        seen: Annotated[int, AfterValidator(lambda _: now[0])] = Field(exclude=exclude)

    async with kvbus_cluster.async_client(keyspace="shop") as client:
        await client.put("offer/tea", '{"seen": 0}')
        async with client.collection("offer/", Offer).mirror() as offers:
            now[0] = 2
            assert offers["tea"].seen == 2


async def test_each_read_of_a_value_that_cannot_be_copied_is_a_new_object(kvbus_cluster):
    async with kvbus_cluster.async_client(keyspace="shop") as client:
        await client.put("limit/api", '{"rates":[10]}')
        async with client.collection("limit/", Limit).mirror() as limits:
            limits["api"].rates.append(20)
            limits["api"].rates.append(30)
            assert limits["api"].rates == [10]


async def test_validators_see_the_stored_json_if_a_default_factory_fills_a_field(kvbus_cluster):
    class Price(BaseModel):
        price_id: UUID = Field(default_factory=uuid4)
        cents: int

        @model_validator(mode="before")
        @classmethod
        def convert_euros(cls, fields):
            return fields if "price_id" in fields else {"cents": fields["cents"] * 100}

    async with kvbus_cluster.async_client(keyspace="shop") as client:
        await client.put("price/tea", '{"cents": 5}')
        async with client.collection("price/", Price).mirror() as prices:
            assert prices["tea"].cents == 500
