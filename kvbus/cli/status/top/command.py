"""The ``kvbus top`` command, which polls every node and redraws the screen once per second."""

from __future__ import annotations

import asyncio
import os
import sys
from collections.abc import Generator, Mapping, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from time import monotonic
from typing import TYPE_CHECKING, cast

from kvbus.cli.connection import NO_REBALANCING, NodeView, Progress, Target, connected, node_views
from kvbus.cli.options import ConnectOption, FolderOption
from kvbus.cli.output import Output, console, report_errors
from kvbus.cli.status.survey import majority_view
from kvbus.cli.status.top.rates import StatsWindow
from kvbus.client.api.member_id import MemberId
from kvbus.core.keyspace import DEFAULT_KEYSPACE

if TYPE_CHECKING:
    from rich.console import RenderableType

    from kvbus.client import AsyncClient

_EVERY_SECONDS = 1.0
_DEADLINE_MS = 1000
_POLL_SECONDS = 0.1


def top(folder: FolderOption = None, connect: ConnectOption = None) -> None:
    """Show live throughput, latency, node status and repairs. Press q to quit."""
    with report_errors(Output.TABLE):
        with connected(folder, connect, DEFAULT_KEYSPACE) as link:
            watch = Dashboard(str(link.hello["cluster"]), link.members, link.key)
        with suppress(KeyboardInterrupt):
            asyncio.run(watch.run())


class Dashboard:
    """The live view of a cluster. Each member is polled by its own task, so a slow node delays no other."""

    def __init__(self, cluster: str, nodes: Sequence[NodeView], key: str | Path | None) -> None:
        self._cluster = cluster
        self._key = key
        self._views: dict[str, Sequence[NodeView]] = {}
        self._newest: tuple[int, Sequence[NodeView], Progress] = (0, nodes, NO_REBALANCING)
        self._figures: dict[str, StatsWindow] = {}
        self._tasks: dict[str, asyncio.Task[None]] = {}

    async def run(self) -> None:
        """Redraw until the user presses q. Draw only once if there is no terminal."""
        from rich.console import Group
        from rich.live import Live
        from rich.text import Text

        screen = console()
        self._update_pollers()
        try:
            while not all(figures.is_known for figures in self._figures.values()):
                await asyncio.sleep(_POLL_SECONDS)
            if not screen.is_terminal:
                # Computing a rate requires two samples.
                await asyncio.sleep(_EVERY_SECONDS + _POLL_SECONDS)
                self._update_pollers()
                screen.print(self._render())
                return
            with _q_pressed() as ended, Live(console=screen, screen=True, auto_refresh=False) as live:
                while not ended.is_set():
                    self._update_pollers()
                    live.update(Group(self._render(), Text("\nPress q to quit", "dim")), refresh=True)
                    with suppress(TimeoutError):
                        await asyncio.wait_for(ended.wait(), _EVERY_SECONDS)
        finally:
            for task in self._tasks.values():
                task.cancel()
            await asyncio.gather(*self._tasks.values(), return_exceptions=True)

    @property
    def _nodes(self) -> Sequence[NodeView]:
        """The members, with the status that most nodes report."""
        return majority_view(self._newest[1], self._views.values())

    def _render(self) -> RenderableType:
        from kvbus.cli.status.top.screen import frame

        return frame(self._cluster, self._nodes, self._figures, self._views, self._newest[2])

    def _update_pollers(self) -> None:
        """Start polling the members that have joined, and stop polling those that have left."""
        names = {node.name for node in self._nodes}
        for name in self._tasks.keys() - names:
            self._tasks.pop(name).cancel()
            del self._figures[name]
            self._views.pop(name, None)
        for node in self._nodes:
            if node.name not in self._tasks:
                self._figures[node.name] = StatsWindow()
                target = Target(node.client, MemberId(self._cluster, node.name, node.node_id), self._key)
                self._tasks[node.name] = asyncio.create_task(self._poll(target))

    async def _poll(self, target: Target) -> None:
        """Poll one node for its statistics and its view of the members until the task is cancelled."""
        from kvbus.errors import ClientError

        name = target.member.name
        figures = self._figures[name]
        async with _client(target) as client:
            while True:
                try:
                    figures.add_sample(monotonic(), cast("Mapping[str, int]", await client.stats()))
                    topology = await client.topology()
                    view = [node for node in node_views(topology, target.address) if not node.is_gone]
                    self._views[name] = view
                    epoch = cast("int", topology["epoch"])
                    if epoch >= self._newest[0]:
                        self._newest = epoch, view, Progress.of(topology)
                except ClientError:
                    figures.mark_unreachable()
                    self._views.pop(name, None)
                await asyncio.sleep(_EVERY_SECONDS)


def _client(target: Target) -> AsyncClient:
    from kvbus.client import AsyncClient

    address, member, key = target
    return AsyncClient(address, routing="direct", deadline_ms=_DEADLINE_MS, expected={address: member}, key=key)


@contextmanager
def _q_pressed() -> Generator[asyncio.Event]:
    """Yield an event that is set when the user presses q, without Enter. This requires a terminal."""
    ended = asyncio.Event()
    if not sys.stdin.isatty():
        yield ended
        return
    import termios
    import tty

    keyboard = sys.stdin.fileno()
    before = termios.tcgetattr(keyboard)
    loop = asyncio.get_running_loop()

    def read() -> None:
        if b"q" in os.read(keyboard, 64).lower():
            ended.set()

    tty.setcbreak(keyboard)
    loop.add_reader(keyboard, read)
    try:
        yield ended
    finally:
        loop.remove_reader(keyboard)
        termios.tcsetattr(keyboard, termios.TCSADRAIN, before)
