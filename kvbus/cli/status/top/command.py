"""The ``kvbus top`` command, which polls every node and redraws the screen once per second."""

import asyncio
import os
import sys
from collections.abc import Generator
from contextlib import contextmanager, suppress

from rich.console import Group, RenderableType
from rich.live import Live
from rich.text import Text

from kvbus.cli.cluster_options import FROM_ENVIRONMENT, ClusterOptions
from kvbus.cli.connection import connected
from kvbus.cli.output import Output, console, report_errors
from kvbus.cli.status.monitor import POLL_SECONDS, Monitor
from kvbus.cli.status.survey import Progress
from kvbus.cli.status.top.load import load_sections
from kvbus.cli.status.top.screen import frame

_DEADLINE_MS = 1000
_MARGIN_SECONDS = 0.3


def top(cluster: ClusterOptions = FROM_ENVIRONMENT) -> None:
    """Show live throughput, latency, node status, repairs and load by keyspace. Press q to quit."""
    with report_errors(Output.TABLE):
        with connected(cluster) as connection:
            monitor = Monitor(connection, _DEADLINE_MS)
        with suppress(KeyboardInterrupt):
            asyncio.run(_show(monitor))


async def _show(monitor: Monitor) -> None:
    """Redraw until the user presses q. Draw only once if there is no terminal."""
    screen = console()
    async with monitor:
        if not screen.is_terminal:
            # Computing a rate requires two samples.
            await asyncio.sleep(POLL_SECONDS + _MARGIN_SECONDS)
            # Scripts rely on the table of nodes being the only one.
            screen.print(_render(monitor))
            return
        hint = Text(f"\nPress {'q' if _reads_keys() else 'Ctrl-C'} to quit", "dim")
        with _q_pressed() as ended, Live(console=screen, screen=True, auto_refresh=False) as live:
            while not ended.is_set():
                sections = load_sections(monitor.windows.values())
                live.update(Group(_render(monitor), *sections, hint), refresh=True)
                with suppress(TimeoutError):
                    await asyncio.wait_for(ended.wait(), POLL_SECONDS)


def _render(monitor: Monitor) -> RenderableType:
    survey = monitor.survey()
    views = {name: report.members for name, report in survey.reports.items()}
    return frame(monitor.cluster, survey.members, monitor.windows, views, Progress.of(survey.topology))


def _reads_keys() -> bool:
    return sys.stdin.isatty() and sys.platform != "win32"


@contextmanager
def _q_pressed() -> Generator[asyncio.Event]:
    """Yield an event that is set when the user presses q, without Enter. This requires a terminal."""
    ended = asyncio.Event()
    if not _reads_keys():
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
