"""Four ordinary tests that name no fault. With ``--kvbus-seeds 1-50``, each finds one bug of the box office."""

import asyncio
from uuid import uuid4

import pytest
import pytest_asyncio
from box_office import BoxOffice, CorrectedBoxOffice

pytestmark = [
    pytest.mark.asyncio,
    pytest.mark.kvbus(keyspaces={"shop": {"mode": "cp", "placement": "one"}, "lists": {"typed": True}}),
]


@pytest_asyncio.fixture(params=[BoxOffice, CorrectedBoxOffice], ids=["buggy", "corrected"])
async def offices(request, kvbus_cluster):
    """Provide two instances of the service, each connected to its own node."""
    first, second = (kvbus_cluster.async_client(node, keyspace="shop") for node in ("n1", "n2"))
    async with first, second:
        yield request.param(first), request.param(second)


async def test_a_customer_pays_once(kvbus_cluster, offices):
    with kvbus_cluster.random_faults():
        await offices[0].charge("anna", 10)
    assert (await offices[0].client.get("bill/anna")).value == b"10"


async def test_nobody_drops_off_the_waiting_list(kvbus_cluster, offices):
    names = [f"fan{number}" for number in range(6)]
    with kvbus_cluster.random_faults():
        for number, name in enumerate(names):
            await offices[number % 2].join_waiting_list(name)
    assert sorted(await offices[0].waiting_list()) == names


async def test_a_revoked_ticket_is_refused(kvbus_cluster, offices):
    with kvbus_cluster.random_faults():
        for _ in range(5):
            ticket = f"ticket/{uuid4()}"
            await offices[0].revoke(ticket)
            assert not await offices[1].admits(ticket)


async def test_a_seat_is_sold_once(kvbus_cluster, offices):
    with kvbus_cluster.random_faults():
        anna = asyncio.create_task(offices[0].buy("seat/1", "anna"))
        await asyncio.sleep(4)
        tickets = [await offices[1].buy("seat/1", "ben"), await anna]
    assert None in tickets
