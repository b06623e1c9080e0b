"""Performs the steps of backup procedures against a real cluster and a repository."""

import asyncio
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import NamedTuple, Self, cast

from kvbus.backup.repository import Repository
from kvbus.backup.steps import FAILURES, AdminRequest, Blocking, Discover, Get, Parallel, Procedure, Sleep, Step
from kvbus.client import AsyncClient
from kvbus.client.api.member_id import MemberId
from kvbus.errors import ClientError


class Endpoint(NamedTuple):
    """A member's client address, its expected identity and the credentials file to use."""

    address: str
    member: MemberId
    key: str | Path | None


Discovery = Callable[[], tuple[Mapping[str, object], Mapping[str, Endpoint]]]
"""A blocking function that returns the reply to ``topology`` and the endpoint of each member by name."""


class Driver:
    """Runs procedures, with one direct connection to each member. Use it as an asynchronous context manager.

    Only a procedure that stores pages needs a ``repository``.
    """

    def __init__(self, discovery: Discovery, repository: Repository | None = None) -> None:
        self._discovery, self._repository = discovery, repository
        self._endpoints: dict[str, Endpoint] = {}
        self._clients: dict[Endpoint, AsyncClient] = {}
        self._discovering = asyncio.Lock()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, error_type: object, *details: object) -> None:
        if error_type is not None and self._repository is not None:
            self._repository.cancel()
        for client in self._clients.values():
            await client.close()

    async def run[T](self, procedure: Procedure[T]) -> T:
        """Perform all steps of a procedure, and return its result."""
        try:
            step = next(procedure)
            while True:
                try:
                    result = await self._perform(step)
                except FAILURES as error:
                    step = procedure.throw(error)
                else:
                    step = procedure.send(result)
        except StopIteration as end:
            return cast("T", end.value)

    async def _perform(self, step: Step) -> object:
        if isinstance(step, AdminRequest | Get | Discover):
            try:
                return await (self._discover() if isinstance(step, Discover) else self._request(step))
            except ClientError as error:
                return error
        if isinstance(step, Parallel):
            tasks = [asyncio.create_task(self.run(each)) for each in step.procedures]
            try:
                return await asyncio.gather(*tasks)
            finally:
                # If one procedure has failed, the others must not continue beside a later attempt.
                for task in tasks:
                    task.cancel()
        if isinstance(step, Blocking):
            return await asyncio.to_thread(step.function)
        if isinstance(step, Sleep):
            await asyncio.sleep(step.seconds)
            return None
        assert self._repository is not None
        return await asyncio.to_thread(self._repository.write_page, step.page)

    async def _discover(self) -> Mapping[str, object]:
        async with self._discovering:
            topology, endpoints = await asyncio.to_thread(self._discovery)
        self._endpoints.update(endpoints)
        return topology

    async def _request(self, step: AdminRequest | Get) -> object:
        endpoint = self._endpoints[step.node]
        if endpoint not in self._clients:
            expected = {endpoint.address: endpoint.member}
            self._clients[endpoint] = AsyncClient(
                endpoint.address, routing="direct", expected=expected, key=endpoint.key
            )
        client = self._clients[endpoint]
        if isinstance(step, Get):
            return (await client.get(step.key, keyspace=step.keyspace, deadline_ms=step.deadline_ms)).values
        return await client.admin(step.operation, step.fields, deadline_ms=step.deadline_ms)
