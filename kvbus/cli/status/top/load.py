"""The parts of ``kvbus top`` that show where the load comes from: keyspaces, refusals and background work."""

from collections import defaultdict
from collections.abc import Collection, Mapping

from rich import box
from rich.console import RenderableType
from rich.filesize import decimal
from rich.table import Table
from rich.text import Text

from kvbus.cli.status.findings import names
from kvbus.cli.status.keyspace_sizes import stored_text
from kvbus.cli.status.rates import StatsWindow, keyspace_rates, stored_kib
from kvbus.core.metrics import BACKGROUND_STAT, UNKNOWN_KEYSPACE, stat_name


def refusal_note(windows: Mapping[str, StatsWindow]) -> str:
    """Name the nodes that refuse operations and the keyspace that is affected most. Return "" if there are none."""
    nodes = [name for name, window in windows.items() if any(keyspace_rates([window], "refused_total").values())]
    if not nodes:
        return ""
    rates = keyspace_rates(windows.values(), "refused_total")
    return (
        f"{names(nodes)} {'refuses' if len(nodes) == 1 else 'refuse'} {max(sum(rates.values()), 1):,.0f} ops/s "
        f"as overloaded, most in keyspace {max(rates, key=rates.__getitem__)}."
    )


def load_sections(windows: Collection[StatsWindow]) -> list[RenderableType]:
    """Render the background work and the keyspaces, if any node has reported them."""
    sections = (_background(windows), _keyspaces(windows))
    return [part for section in sections if section is not None for part in ("", section)]


def _background(windows: Collection[StatsWindow]) -> Text | None:
    shares: defaultdict[str, float] = defaultdict(float)
    for window in windows:
        for stat in filter(None, map(BACKGROUND_STAT.fullmatch, window.stats)):
            shares[stat[1]] = max(shares[stat[1]], (window.per_second(stat[0]) or 0) / 1e3)
    if not shares:
        return None
    kinds = sorted((kind for kind, share in shares.items() if share >= 0.01), key=lambda kind: -shares[kind])
    listed = ", ".join(f"{kind} {shares[kind]:.0%}" for kind in kinds)
    return Text.assemble(("Background CPU (highest node): ", "bold"), listed or "under 1%")


def _keyspaces(windows: Collection[StatsWindow]) -> Table | None:
    """Tabulate the sums over all nodes, with the busiest keyspace first."""
    served, refused = keyspace_rates(windows, "operations_total"), keyspace_rates(windows, "refused_total")
    received, sent = keyspace_rates(windows, "received_kib_total"), keyspace_rates(windows, "sent_kib_total")
    if not served:
        return None
    table = Table(box=box.SIMPLE_HEAD, show_edge=False, pad_edge=False, header_style="bold")
    table.add_column("keyspace", overflow="fold")
    for heading in ("ops/s", "refused/s", "received/s", "sent/s", "stored", "quota used"):
        table.add_column(heading, justify="right", no_wrap=True)
    for name in sorted(served, key=lambda name: (-served[name] - refused[name], name)):
        if name == UNKNOWN_KEYSPACE and not (served[name] or refused[name]):
            continue
        stored = stored_kib(windows, name)
        table.add_row(
            Text(name),
            f"{served[name]:,.0f}",
            Text(f"{refused[name]:,.0f}", "bold red" if refused[name] else ""),
            _size(received[name]),
            _size(sent[name]),
            "–" if stored is None else stored_text(stored << 10),
            _quota_usage(windows, name),
        )
    return table


def _quota_usage(windows: Collection[StatsWindow], keyspace: str) -> str:
    """Return the share of its quota that a keyspace takes on the fullest node."""
    stored, quota = stat_name(keyspace, "stored_kib"), stat_name(keyspace, "quota_kib")
    shares = [each.stats[stored] / max(each.stats[quota], 1) for each in windows if quota in each.stats]
    return f"{max(shares):.0%}" if shares else "–"


def _size(kib: float) -> str:
    return decimal(round(kib * 1024)) if kib else "0"
