"""A continuous survey of the cluster, which ``kvbus top`` and the web console display."""

import asyncio
from collections.abc import Mapping, Sequence
from math import inf
from time import monotonic, time
from typing import Self, cast

from kvbus.cli.connection import ClusterConnection, Target, node_views
from kvbus.cli.status.rates import StatsWindow
from kvbus.cli.status.survey import NodeReport, Survey, clock_offset, combine_reports, failed_report
from kvbus.client import AsyncClient
from kvbus.client.facts import typed_topology
from kvbus.errors import ClientError, Unsupported

POLL_SECONDS = 1.0
_START_SECONDS = 0.1
_JOIN_SECONDS = 20.0
"""A node becomes a member before it opens its ports. It may need this long to connect to all others."""


class Monitor:
    """Polls every member during an ``async with`` block. Each member has its own task, so a slow node delays no other.

    Attributes:
        windows: The recent statistics of each member.
        accept_faults: The members that had fault injection enabled when they last responded.
    """

    def __init__(self, connection: ClusterConnection, deadline_ms: int) -> None:
        self.cluster = str(connection.hello["cluster"])
        self.windows: dict[str, StatsWindow] = {}
        self.accept_faults: set[str] = set()
        self._target = connection.target
        self._deadline_ms = deadline_ms
        self._newest = NodeReport(connection.hello, connection.topology, members=connection.members)
        self._reports: dict[str, NodeReport] = {}
        self._joined_at = dict.fromkeys((node.name for node in connection.members), -inf)
        self._pollers: dict[str, tuple[Target, asyncio.Task[None]]] = {}

    async def __aenter__(self) -> Self:
        """Start polling, and wait until each member has responded or timed out."""
        self._update_pollers()
        while not all(window.is_known for window in self.windows.values()):
            await asyncio.sleep(_START_SECONDS)
        return self

    async def __aexit__(self, *_: object) -> None:
        tasks = [task for _, task in self._pollers.values()]
        self._pollers.clear()
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    def survey(self) -> Survey:
        """Return the latest replies of all members."""
        return combine_reports(str(self._newest.hello["node"]), self._newest, dict(self._reports))

    def has_just_joined(self, name: str) -> bool:
        """Return whether ``name`` has become a member so recently that it may still be starting."""
        return monotonic() < self._joined_at.get(name, -inf) + _JOIN_SECONDS

    @property
    def targets(self) -> dict[str, Target]:
        """The connection details of each member."""
        return {name: target for name, (target, _) in self._pollers.items()}

    def _update_pollers(self) -> None:
        """Follow the members that have joined or left, or that have a new address or data directory."""
        targets = {node.name: self._target(node) for node in self._newest.members}
        for name, (target, task) in list(self._pollers.items()):
            has_failed = self.windows[name].is_known and not self._reports[name].stats
            if name not in targets or (has_failed and target != targets[name]):
                task.cancel()
                del self._pollers[name], self.windows[name], self._reports[name]
                self.accept_faults.discard(name)
        for name, target in targets.items():
            self._joined_at.setdefault(name, monotonic())
            if name not in self._pollers:
                self.windows[name], self._reports[name] = StatsWindow(), NodeReport()
                self._pollers[name] = target, asyncio.create_task(self._poll(name, target))

    async def _poll(self, name: str, target: Target) -> None:
        async with direct_client(target, self._deadline_ms) as client:
            while True:
                try:
                    report = await self._query(name, target, client)
                except ClientError as error:
                    self._reports[name] = failed_report(error)
                    self.windows[name].mark_unreachable()
                else:
                    self._reports[name] = report
                    self.windows[name].add_sample(monotonic(), report.stats)
                    if report.topology["epoch"] >= self._newest.topology["epoch"]:
                        self._newest = report
                        self._update_pollers()
                await asyncio.sleep(POLL_SECONDS)

    async def _query(self, name: str, target: Target, client: AsyncClient) -> NodeReport:
        hello, topology = await client.hello(), typed_topology(await client.topology())
        rules: Sequence[Mapping[str, object]] = ()
        # Each rejection counts as an error in the node's metrics, so ask again only if the node may have restarted.
        if name in self.accept_faults or not self._reports[name].stats:
            try:
                rules = cast("Sequence[Mapping[str, object]]", (await client.admin("faults"))["rules"])
                self.accept_faults.add(name)
            except Unsupported:
                self.accept_faults.discard(name)
        started_at = time()
        stats = cast("Mapping[str, int]", await client.stats())
        members = [node for node in node_views(topology, target.address) if not node.is_gone]
        return NodeReport(hello, topology, stats, members, rules, clock_ahead=clock_offset(stats, started_at, time()))


def direct_client(target: Target, deadline_ms: int) -> AsyncClient:
    """Open a client that sends all its requests to one member."""
    address, member, key = target
    return AsyncClient(address, routing="direct", deadline_ms=deadline_ms, expected={address: member}, key=key)
