"""The nemesis (Jepsen's term), which generates fault schedules from a seed.

See :class:`kvbus.torture.plan.Plan` for the format. A *theme* is a named group of faults, such as ``crashes``.

A schedule alternates between periods with faults and quiet periods. The last period with faults ends at least one
second before the workload ends, although a node may restart slightly later. A schedule need not undo all its faults,
because the run heals the cluster after the workload.
"""

from collections.abc import Callable, Iterator
from functools import partial
from random import Random

from kvbus.config.data_centres import Sites
from kvbus.torture.plan import Fault, Plan, two_sites

_QUIET_END_SECONDS = 1.0
_STALL_SECONDS = 10.0
"""The duration of an fsync on a stalled disk. It is so long that the fsync ends only when the fault is cleared."""


class Nemesis:
    """Generates the faults of one run, with their targets, start times and durations."""

    def __init__(self, rng: Random, names: list[str], seconds: float, sites: Sites | None = None) -> None:
        self._rng = rng
        self._names = names
        self._sites = sites
        self._end = seconds - _QUIET_END_SECONDS

    def partitions(self) -> Iterator[Fault]:
        """Partition the network into isolated nodes, halves, bridges, rings or one-way links, sometimes flapping."""
        rng = self._rng
        for begin, end in self._fault_periods(0.5, 6.0):
            yield Fault(begin, "partition", {"sides": rng.choice(_PARTITION_SHAPES)(rng, self._names)})
            if rng.random() < 0.2:
                for at in self._instants(begin, end, rng.randint(2, 6)):
                    yield Fault(at, "heal")
                    yield Fault(at + 0.05, "partition", {"sides": rng.choice(_PARTITION_SHAPES)(rng, self._names)})
            yield Fault(end, "heal")

    def outages(self) -> Iterator[Fault]:
        """Isolate a data centre, or crash all its nodes at once."""
        assert self._sites is not None, "a theme with outages has data centres"
        rng, dcs = self._rng, self._sites.dcs
        for begin, end in self._fault_periods(1.0, 8.0):
            chosen = rng.choice(sorted(set(dcs.values())))
            names = [name for name, dc in dcs.items() if dc == chosen]
            if rng.random() < 0.5:
                yield Fault(
                    begin,
                    "partition",
                    {"sides": f"{','.join(names)} | {','.join(each for each in dcs if each not in names)}"},
                )
                yield Fault(end, "heal")
                continue
            for name in names:
                yield Fault(begin, rng.choice(["kill", "lose_power"]), {"node": name})
                yield Fault(rounded(end + rng.uniform(0.0, 0.5)), "start", {"node": name})

    def lossy_links(self) -> Iterator[Fault]:
        """Delay messages and drop, duplicate or reorder up to 30 % of them, or hold back all messages on a link."""
        rng = self._rng
        for begin, end in self._fault_periods(1.0, 6.0):
            directions = rng.choice(["* -> *", f"{rng.choice(self._names)} -> *", f"* -> {rng.choice(self._names)}"])
            if rng.random() < 0.2:
                yield Fault(
                    begin,
                    "hold_messages",
                    {"directions": directions.replace("* -> *", f"{rng.choice(self._names)} -> *")},
                )
                yield Fault(end, "heal")
                continue
            yield Fault(begin, "degrade_links", {
                "directions": directions, "loss": rounded(rng.uniform(0, 0.3)),
                "duplicate": rounded(rng.uniform(0, 0.3)), "reorder": rounded(rng.uniform(0, 0.3)),
                "delay": rounded(rng.choice([0.0, 0.02, 0.2])), "jitter": rounded(rng.choice([0.0, 0.01, 0.3])),
            })  # fmt: skip
            yield Fault(end, "heal")

    def crashes(self) -> Iterator[Fault]:
        """Kill, power off or stop one or two nodes at a time, and restart them."""
        for begin, end in self._fault_periods(0.2, 4.0):
            for name in self._rng.sample(self._names, self._rng.choice([1, 1, 2])):
                yield self._crash(begin, name)
                yield Fault(end, "start", {"node": name})
                if self._rng.random() < 0.3:
                    yield Fault(rounded(end + 0.1), "lose_power", {"node": name})
                    yield Fault(rounded(end + 0.2), "start", {"node": name})

    def _crash(self, at: float, name: str) -> Fault:
        kind = self._rng.choice(["kill", "lose_power", "stop", "crash_in_commit", "crash_in_commit"])
        if kind == "crash_in_commit":
            return Fault(at, kind, {"node": name, "loses_power": self._rng.random() < 0.5})
        return Fault(at, kind, {"node": name})

    def pauses(self) -> Iterator[Fault]:
        """Pause nodes for up to three seconds, which can exceed every heartbeat timeout."""
        for begin, end in self._fault_periods(0.1, 3.0):
            name = self._rng.choice(self._names)
            yield Fault(begin, "pause", {"node": name})
            yield Fault(end, "resume", {"node": name})

    def clocks(self) -> Iterator[Fault]:
        """Change the rates of clocks, and make wall clocks jump by up to ten minutes."""
        rng = self._rng
        for begin, end in self._fault_periods(0.5, 4.0):
            name = rng.choice(self._names)
            yield Fault(begin, "set_clock_rate", {"node": name, "rate": rounded(rng.choice([0.5, 0.9, 1.1, 2.0]))})
            yield Fault(begin, "jump_clock", {"node": name, "by_ms": rng.randint(-600_000, 600_000)})
            yield Fault(end, "set_clock_rate", {"node": name, "rate": 1.0})

    def disks(self) -> Iterator[Fault]:
        """Fill disks, slow or stall them, or make their fsyncs fail so that the node must exit.

        After a full disk has space again, the node keeps running, is stopped cleanly or is killed.

        A node may also be killed during a slow fsync, restart, and then lose power. The restarted node must have made
        its unsynced writes durable before the power fails.
        """
        rng = self._rng
        for begin, end in self._fault_periods(0.5, 4.0):
            name = rng.choice(self._names)
            kind = rng.choice(["fill_disk", "fail_fsync", "slow_disk"])
            if kind == "slow_disk":
                yield Fault(begin, kind, {"node": name, "seconds": rng.choice([0.005, 0.05, 0.4, _STALL_SECONDS])})
                yield Fault(end, kind, {"node": name, "seconds": 0.0})
                if rng.random() < 0.5:
                    middle = rounded((begin + end) / 2)
                    yield Fault(rounded(rng.uniform(begin, middle)), "kill", {"node": name})
                    yield Fault(middle, "start", {"node": name})
                    yield Fault(end, "lose_power", {"node": name})
                    yield Fault(rounded(end + 0.1), "start", {"node": name})
                continue
            yield Fault(begin, kind, {"node": name})
            yield Fault(end, "repair_disk", {"node": name})
            if kind == "fill_disk" and (ending := rng.choice(["kill", "stop", None])) is not None:
                yield Fault(end, ending, {"node": name})
            yield Fault(rounded(end + 0.1), "start", {"node": name})

    def lost_disks(self) -> Iterator[Fault]:
        """Restart nodes from an empty disk or an old backup, sometimes during a network partition.

        Disks are replaced one at a time. The next replacement happens only after the previous node is ready again. The
        other nodes keep their disks, so the cluster must not lose any data.
        """
        rng = self._rng
        for name in self._names:
            yield Fault(rounded(rng.uniform(0, 0.5) * self._end), "copy_disk", {"node": name})
        for begin, end in self._fault_periods(0.1, 1.5):
            name = rng.choice(self._names)
            yield Fault(begin, rng.choice(["replace_disk", "replace_disk", "restore_disk"]), {"node": name})
            yield Fault(end, "start", {"node": name})
            later = rounded(min(end + rng.uniform(0.5, 3.0), self._end))
            if rng.random() < 0.3:
                yield Fault(end, "slow_disk", {"node": name, "seconds": rng.choice([0.05, 0.4])})
                yield Fault(later, "slow_disk", {"node": name, "seconds": 0.0})
            if rng.random() < 0.5:
                yield Fault(end, "degrade_links", {"directions": f"* -> {name}", "duplicate": 1.0})
            if rng.random() < 0.7:
                yield Fault(end, "partition", {"sides": rng.choice(self._names)})
            yield Fault(later, "heal")

    def rebalancing(self) -> Iterator[Fault]:
        """Trigger rebalancing by changing weights, and by decommissioning nodes that then rejoin with an empty disk."""
        rng = self._rng
        for begin, end in self._fault_periods(0.2, 2.0):
            name = rng.choice(self._names)
            if rng.random() < 0.6:
                yield Fault(begin, "set_weight", {"node": name, "weight": rng.choice([0.2, 1.0, 5.0])})
            else:
                yield Fault(begin, "leave", {"node": name})
                yield Fault(end, "join", {"node": name})

    def workers(self) -> Iterator[Fault]:
        """Force flushes and compactions. While they run, kill the node's background worker or crash the node."""
        rng = self._rng
        for begin, end in self._fault_periods(0.3, 2.0):
            for name in rng.sample(self._names, rng.choice([1, 2])):
                for at in self._instants(begin, end, rng.randint(1, 3)):
                    yield Fault(at, rng.choice(["flush", "compact"]), {"node": name})
                    if rng.random() < 0.3:
                        yield Fault(rounded(at + rng.uniform(0, 0.4)), "kill_worker", {"node": name})
                if rng.random() < 0.4:
                    yield Fault(end, rng.choice(["kill", "lose_power"]), {"node": name})
                    yield Fault(rounded(end + rng.uniform(0.05, 0.5)), "start", {"node": name})

    def power_failures(self) -> Iterator[Fault]:
        """Slow or stall some disks and cut the power of all nodes at once, so that no data survive in memory."""
        rng = self._rng
        for begin, end in self._fault_periods(0.3, 2.0):
            for name in self._names:
                seconds = rng.choice([0.0, 0.05, 0.05, _STALL_SECONDS])
                yield Fault(begin, "slow_disk", {"node": name, "seconds": seconds})
                yield Fault(end, "lose_power", {"node": name})
                if seconds == _STALL_SECONDS:
                    yield Fault(end, "slow_disk", {"node": name, "seconds": 0.0})
                yield Fault(rounded(end + rng.uniform(0.05, 0.5)), "start", {"node": name})

    def staggered_restarts(self) -> Iterator[Fault]:
        """Crash a random subset of the nodes one by one, and restart them in random order."""
        rng = self._rng
        group = rng.sample(self._names, rng.randint(2, max(2, len(self._names) - 1)))
        middle = self._end / 2
        for at, name in zip(self._instants(0.5, middle, len(group)), group, strict=True):
            yield Fault(at, rng.choice(["kill", "lose_power"]), {"node": name})
        for at, name in zip(self._instants(middle, self._end, len(group)), rng.sample(group, len(group)), strict=True):
            yield Fault(at, "start", {"node": name})

    def _fault_periods(self, shortest: float, longest: float) -> Iterator[tuple[float, float]]:
        """Yield the start and end times of fault periods, which are separated by quiet periods."""
        at = self._rng.uniform(0.2, 2.0)
        while True:
            end = at + self._rng.uniform(shortest, longest)
            if end > self._end:
                return
            yield rounded(at), rounded(end)
            at = end + self._rng.uniform(0.2, 3.0)

    def _instants(self, begin: float, end: float, count: int) -> list[float]:
        return sorted(rounded(self._rng.uniform(begin, end)) for _ in range(count))


def _isolated_node(rng: Random, names: list[str]) -> str:
    return rng.choice(names)


def _halves(rng: Random, names: list[str], separator: str = "|") -> str:
    shuffled = rng.sample(names, len(names))
    split = rng.randint(1, len(names) - 1)
    return f"{','.join(shuffled[:split])} {separator} {','.join(shuffled[split:])}"


def _bridge(rng: Random, names: list[str]) -> str:
    """Return two sides with a single bridge node that can reach both."""
    shuffled = rng.sample(names, len(names))
    split = rng.randint(1, len(names) - 2) if len(names) > 2 else 1
    bridge = [shuffled[-1]] if len(names) > 2 else []
    rest = shuffled[: len(shuffled) - len(bridge)]
    return f"{','.join(rest[:split] + bridge)} | {','.join(rest[split:] + bridge)}"


def _ring(rng: Random, names: list[str]) -> str:
    """Return a ring in which each node can reach only its two neighbours."""
    ring = rng.sample(names, len(names))
    if len(ring) < 4:
        return rng.choice(names)
    pairs = [f"{name},{ring[(index + 1) % len(ring)]}" for index, name in enumerate(ring)]
    return " | ".join(pairs)


_one_way = partial(_halves, separator="->")
_PARTITION_SHAPES: list[Callable[[Random, list[str]], str]] = [
    _isolated_node,
    _halves,
    _halves,
    _bridge,
    _ring,
    _one_way,
]

THEMES: dict[str, tuple[str, ...]] = {
    "calm": (),
    "partitions": ("partitions",),
    "lossy network": ("lossy_links",),
    "crashes": ("crashes",),
    "pauses": ("pauses",),
    "clocks": ("clocks", "partitions"),
    "disks": ("disks", "workers"),
    "disks and partitions": ("disks", "partitions"),
    "power failures": ("power_failures",),
    "compactions": ("workers",),
    "staggered restarts": ("staggered_restarts",),
    "mixed": ("partitions", "crashes", "pauses", "clocks"),
    "rebalancing": ("rebalancing",),
    "rebalancing and crashes": ("rebalancing", "crashes"),
    "rebalancing and partitions": ("rebalancing", "partitions"),
    "rebalancing and lost disks": ("rebalancing", "lost_disks"),
    "rebalancing and disks": ("rebalancing", "disks"),
    "dc outages": ("outages",),
    "dc outages and crashes": ("outages", "crashes"),
    "lost disks and crashes": ("lost_disks", "crashes", "partitions"),
    "lost disks": ("lost_disks",),
}
"""The methods of :class:`Nemesis` that each preset of the swarm uses. Consecutive seeds cycle through them."""
ONLY_CP = ("rebalancing and lost disks", "lost disks and crashes", "lost disks")
"""The themes that are CP-only. In AP mode, a lost disk may hold the only replica of an acknowledged write."""
_PARTITIONS, _RAFT_GROUPS = 4, 2


def draw_plan(seed: int, *, mode: str = "ap", nodes: int = 5, seconds: float = 20.0, theme: str | None = None) -> Plan:
    """Generate the plan for ``seed``. ``theme`` names the group of faults. If it is None, the seed selects one."""
    themes = [name for name in THEMES if mode == "cp" or name not in ONLY_CP]
    chosen = theme or themes[seed % len(themes)]
    rng = Random(f"plan {seed} {mode} {nodes} {chosen}")
    sites = two_sites(nodes, mode) if "outages" in THEMES[chosen] and nodes > 1 else None
    nemesis = Nemesis(rng, [f"n{number + 1}" for number in range(nodes)], seconds, sites)
    faults = [fault for method in THEMES[chosen] for fault in getattr(nemesis, method)()] if nodes > 1 else []
    faults.sort(key=lambda fault: fault.at)
    # Every fourth seed of a theme has one Raft group per partition, which is the default if ``raft_groups`` is not set.
    groups = _PARTITIONS if seed // len(themes) % 4 == 3 else _RAFT_GROUPS
    return Plan(
        seed=seed, mode=mode, nodes=nodes, replicas=sum(sites.replicas.values()) if sites else min(3, nodes),
        partitions=_PARTITIONS, raft_groups=groups, seconds=seconds, theme=chosen, sites=sites is not None,
        faults=tuple(faults),
    )  # fmt: skip


def rounded(number: float) -> float:
    """Round a time or a probability to three decimals, so that saved plans are easy to read."""
    return round(number, 3)
