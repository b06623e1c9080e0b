"""Performs the steps of backup procedures against a real cluster and a repository."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from typing import TYPE_CHECKING, Self, TypeVar, cast

from kvbus.backup.steps import Ask, Discover, Get, Parallel, Procedure, Sleep, Step
from kvbus.cli.connection import ClusterConnection, Target
from kvbus.client import AsyncClient
from kvbus.errors import ClientError

if TYPE_CHECKING:
    from kvbus.cli.backup.repository import Repository

T = TypeVar("T")


class Driver:
    """Runs procedures, with one direct connection to each member. Use it as an asynchronous context manager.

    Only a procedure that stores pages needs a ``repository``.
    """

    def __init__(self, link: ClusterConnection, repository: Repository | None = None) -> None:
        self._link, self._repository = link, repository
        self._targets: dict[str, Target] = {}
        self._clients: dict[Target, AsyncClient] = {}

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, error_type: object, *details: object) -> None:
        if error_type is not None and self._repository is not None:
            self._repository.cancel()
        for client in self._clients.values():
            await client.close()

    async def run(self, procedure: Procedure[T]) -> T:
        """Perform all steps of a procedure, and return its result."""
        result: object = None
        while True:
            try:
                step = procedure.send(result)
            except StopIteration as end:
                return cast("T", end.value)
            result = await self._perform(step)

    async def _perform(self, step: Step) -> object:
        if isinstance(step, Ask | Get | Discover):
            try:
                return await (asyncio.to_thread(self._discover) if isinstance(step, Discover) else self._request(step))
            except ClientError as error:
                return error
        if isinstance(step, Parallel):
            return await asyncio.gather(*map(self.run, step.procedures))
        if isinstance(step, Sleep):
            await asyncio.sleep(step.seconds)
            return None
        assert self._repository is not None
        return await asyncio.to_thread(self._repository.write_page, step.page)

    def _discover(self) -> Mapping[str, object]:
        link = self._link
        link.topology = link.client.topology()
        self._targets |= {node.name: link.target(node) for node in link.members}
        return link.topology

    async def _request(self, step: Ask | Get) -> object:
        target = self._targets[step.node]
        if target not in self._clients:
            expected = {target.address: target.member}
            self._clients[target] = AsyncClient(target.address, routing="direct", expected=expected, key=target.key)
        client = self._clients[target]
        if isinstance(step, Get):
            return (await client.get(step.key, keyspace=step.keyspace, deadline_ms=step.deadline_ms)).values
        return await client.admin(step.operation, step.fields, deadline_ms=step.deadline_ms)
