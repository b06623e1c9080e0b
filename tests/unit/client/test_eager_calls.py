"""The methods of the asyncio client that start at once still look like ``async def`` methods."""

import asyncio
import inspect
from unittest.mock import AsyncMock, create_autospec

import pytest

from kvbus import AsyncClient
from kvbus.client.aio.eager_calls import starts_at_once

METHODS = ["get_many", "put_many", "delete_many", "modify", "touch", "ping", "hello", "topology", "stats", "admin"]


@pytest.mark.parametrize("name", METHODS)
def test_decorators_recognize_a_coroutine_function(name):
    assert inspect.iscoroutinefunction(getattr(AsyncClient, name))
    assert inspect.iscoroutinefunction(getattr(object.__new__(AsyncClient), name))


def test_mocks_of_the_client_are_awaitable():
    client = create_autospec(AsyncClient, instance=True)
    assert all(isinstance(getattr(client, name), AsyncMock) for name in METHODS)


def test_marked_method_starts_before_it_is_awaited():
    @starts_at_once(lambda _owner, _loop: True)
    async def record(steps):
        steps.append("started")
        await asyncio.sleep(0)
        return "finished"

    async def main():
        # The interpreter specializes a call site only after many calls.
        for _ in range(100):
            steps = []
            future = record(steps)
            assert steps == ["started"]
            assert await future == "finished"

    assert inspect.iscoroutinefunction(record)
    asyncio.run(main())
