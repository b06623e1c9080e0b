"""Generates the plan of a swarm run from a seed: the cluster, the workloads, the admin commands and the faults."""

from collections.abc import Iterator
from dataclasses import replace
from random import Random

from kvbus.config.data_centres import WITNESS, Sites
from kvbus.torture.nemesis import Nemesis, rounded
from kvbus.torture.plan import (
    BOTH_MODES,
    ROLLBACK_PEERS,
    SWARM,
    SWITCH_EVENTS,
    SWITCH_STEPS,
    SYNC_SETTINGS,
    WORKLOADS,
    Fault,
    Plan,
)

_SIZES = (1, 2, 3, 3, 3, 3, 4, 4, 4, 5, 5, 6, 7, 8, 10)
_DENSITIES = (0.15, 0.25, 0.4)
"""Each seed picks one of these values as the probability with which it enables each feature."""
_ADDED_KEYSPACES = ("orders", "users")
_QUORUMS = ("one", "quorum", "all")
_MIN_NODES_WITH_WRONG_CLOCK = 3
_MIN_NODES_WITH_RACKS = 4
_SMALL_DISK_BYTES = 1 << 20
_CLOCK_SHIFTS_HOURS = (2, -2, 48, -48, 8760, -8760)

_FEATURES = (
    "partitions", "lossy_links", "crashes", "pauses", "clocks", "disks", "workers", "power_failures", "outages",
    "long_outages", "full_disks", "emptied_directories", "restored_directories", "corrupt_tables", "lost_log_tails",
    "joins", "leaves", "force_removals", "weights", "new_keyspaces", "keyspace_settings",
)  # fmt: skip
"""The methods of :class:`SwarmNemesis` that a seed chooses from."""
_RECONFIGURATIONS = ("cancelled_leaves", "raised_replicas", "dropped_keyspaces")
"""More methods of :class:`SwarmNemesis`.

They use a separate random generator, so that they do not change the rest of a seed's plan.
"""


def draw_swarm_plan(seed: int, seconds: float = 20.0) -> Plan:
    rng = Random(f"swarm {seed}")
    nodes, partitions = rng.choice(_SIZES), rng.choice((2, 4, 4, 8))
    layout = _layout(rng, nodes)
    plan = Plan(
        seed=seed, theme=SWARM, mode=rng.choice(("ap", "cp", BOTH_MODES)), nodes=nodes, spare_nodes=rng.randint(1, 2),
        replicas=sum(Sites.read(layout).replicas.values()) if layout else rng.choice((1, 2, 3, 3, 3, 3, 3, 3, 5)),
        layout=layout, partitions=partitions, raft_groups=min(partitions, rng.choice((1, 2, 2, 4))), seconds=seconds,
        keys=4, workloads=_draw_workloads(rng), copysets=Random(f"copysets {seed}").random() < 0.5,
        small_logs=Random(f"small logs {seed}").random() < 0.3,
        tiny_levels=Random(f"tiny levels {seed}").random() < 0.5, mixed_timeouts=seed % 2 == 1,
    )  # fmt: skip
    racks_rng = Random(f"racks {seed}")
    if nodes >= _MIN_NODES_WITH_RACKS and not layout and racks_rng.random() < 1 / 2:
        racks = racks_rng.choice((3, 3, 3, 4))
        plan = replace(plan, racks=racks, spare_nodes=max(2, nodes // racks))
    nemesis, density = SwarmNemesis(rng, plan), rng.choice(_DENSITIES)
    features = [name for name in _FEATURES if rng.random() < density and (layout or name != "outages")]
    faults: list[Fault] = [fault for name in features for fault in getattr(nemesis, name)()]
    rng = Random(f"reconfiguration {seed}")
    nemesis = SwarmNemesis(rng, plan)
    faults += [fault for name in _RECONFIGURATIONS if rng.random() < density for fault in getattr(nemesis, name)()]
    rng = Random(f"wrong clocks {seed}")
    if nodes >= _MIN_NODES_WITH_WRONG_CLOCK and "clocks" not in features and rng.random() < 1 / 3:
        faults += SwarmNemesis(rng, plan).wrong_clocks()
    rng = Random(f"own data {seed}")
    if rng.random() < 1 / 8:
        params = {"mode": rng.choice(list(plan.keyspaces().values())), "bytes": _SMALL_DISK_BYTES}
        at = rounded(rng.uniform(0.0, seconds / 8))
        first = {"node": f"n{rng.randint(1, nodes)}"} if rng.random() < 1 / 2 else {}
        faults.append(Fault(at, "fill_with_data", params | first))
    rng = Random(f"partial failures {seed}")
    nemesis = SwarmNemesis(rng, plan)
    faults += [fault for draw in (nemesis.hangs, nemesis.impaired_links) if rng.random() < 1 / 6 for fault in draw()]
    rng = Random(f"manifests {seed}")
    if rng.random() < 1 / 6:
        faults += SwarmNemesis(rng, plan).damaged_manifests()
    faults += SwarmNemesis(racks_rng, plan).machines() if plan.racks else ()
    rng = Random(f"rollbacks {seed}")
    if rng.random() < 1 / 3:
        faults += SwarmNemesis(rng, plan).rollbacks()
    rng = Random(f"restores {seed}")
    nemesis = SwarmNemesis(rng, plan)
    faults += [fault for draw in (nemesis.clones, nemesis.restores) if rng.random() < 1 / 4 for fault in draw()]
    if plan.mode != "cp" and "deletes" in plan.workloads and rng.random() < 1 / 2:
        faults += nemesis.old_images()
    rng = Random(f"durability {seed}")
    if rng.random() < 1 / 8:
        plan = replace(plan, sync=rng.choice(SYNC_SETTINGS[1:]))
        faults += [] if "power_failures" in features else SwarmNemesis(rng, plan).power_failures()
    faults += _draw_backups(seed, seconds, faults)
    faults += _draw_switches(plan, faults)
    faults = _draw_file_edits(plan, faults) + faults
    # The bank, the typed workload, the feed, the indexes and the restores have their own random streams too.
    if plan.mode != "ap" and Random(f"bank {seed}").random() < 0.5:
        plan = replace(plan, workloads=(*plan.workloads, "bank"))
    if Random(f"typed {seed}").random() < 0.5:
        plan = replace(plan, workloads=(*plan.workloads, "typed"))
    if plan.mode != "ap" and Random(f"feed {seed}").random() < 0.5:
        plan = replace(plan, workloads=(*plan.workloads, "feed"))
    if plan.mode != "ap" and Random(f"indexes {seed}").random() < 0.9:
        plan = replace(plan, workloads=(*plan.workloads, "indexes"))
    if plan.mode != "ap" and Random(f"point in time {seed}").random() < 0.9:
        plan = replace(plan, workloads=(*plan.workloads, "point_in_time"))
    if plan.mode != "ap" and Random(f"tenant restore {seed}").random() < 0.7:
        plan = replace(plan, workloads=(*plan.workloads, "tenant_restore"))
    if Random(f"plain restore {seed}").random() < 0.6:
        plan = replace(plan, workloads=(*plan.workloads, "plain_restore"))
    has_registers = plan.mode != "ap" and "registers" in plan.workloads
    if Random(f"direct gets {seed}").random() < (0.7 if has_registers else 0.3):
        plan = replace(plan, workloads=(*plan.workloads, "direct_gets"))
    plan = replace(plan, workloads=(*plan.workloads, "retry_writes", "hot_key"))
    return replace(plan, faults=tuple(sorted((each for each in faults if each.at <= seconds), key=lambda f: f.at)))


def _draw_workloads(rng: Random) -> tuple[str, ...]:
    """Choose each workload with probability 1/2, but add the "touches" workload exactly when "ttls" is chosen.

    The other workloads in ``separate`` are added later.
    """
    separate = (
        "touches", "bank", "typed", "direct_gets", "retry_writes", "hot_key", "feed", "indexes", "point_in_time",
        "tenant_restore", "plain_restore",
    )  # fmt: skip
    chosen = tuple(name for name in WORKLOADS if name not in separate and rng.random() < 0.5)
    return (*chosen, "touches") if "ttls" in chosen else chosen


def _draw_backups(seed: int, seconds: float, faults: list[Fault]) -> list[Fault]:
    """Schedule backups for a third of the seeds.

    Backups use a separate random generator, so that they do not change the seed's other faults.
    """
    rng = Random(f"backups {seed}")
    count = rng.randint(2, 5) if rng.random() < 1 / 3 else 0
    # Replicas differ most just before a network partition heals.
    late = [max(0.0, fault.at - 0.3) for fault in faults if fault.kind == "heal"]
    times = [rng.choice(late) if late and rng.random() < 0.5 else rng.uniform(0.0, seconds) for _ in range(count)]
    return [Fault(rounded(at), "backup") for at in times]


def _draw_switches(plan: Plan, faults: list[Fault]) -> list[Fault]:
    """Schedule switches of modes for a third of the seeds, again with a separate random generator."""
    rng = Random(f"switches {plan.seed}")
    count = rng.randint(3, 5) if rng.random() < 1 / 3 else 0
    # Hints and siblings exist just after a network partition has healed.
    healed = [fault.at + 0.2 for fault in faults if fault.kind == "heal"]
    times = [
        rng.choice(healed) if healed and rng.random() < 0.3 else rng.uniform(0.0, plan.seconds) for _ in range(count)
    ]
    events = [("none" if rng.random() < 0.4 else rng.choice(SWITCH_EVENTS[1:])) for _ in times]
    steps, nodes = (*SWITCH_STEPS, "freeze", "commit", "commit"), plan.names()[: plan.nodes]
    return [
        Fault(rounded(at), "switch", {"step": rng.choice(steps), "event": event, "node": rng.choice(nodes)})
        for at, event in zip(times, events, strict=True)
    ]


def _draw_file_edits(plan: Plan, faults: list[Fault]) -> list[Fault]:
    """In half of the seeds, edit configuration files before restarts, including the final restart of all nodes."""
    rng = Random(f"files {plan.seed}")
    starts = [
        (each.at, each.params["node"]) for each in faults if each.kind in ("start", "replace_disk", "restore_disk")
    ]
    starts += [(plan.seconds, name) for name in plan.names()]
    share = rng.choice((0.0, 0.5))
    return [
        Fault(at, "edit_file", {"node": name, "omits_stored": rng.random() < 0.3})
        for at, name in starts
        if rng.random() < share
    ]


def _layout(rng: Random, nodes: int) -> str:
    """Return a random layout of data centres for about a third of the clusters, and "" for the others."""
    if nodes < 3 or rng.random() < 0.67:
        return ""
    witnesses = rng.choice((0, 1))
    holders = nodes - witnesses
    names = ("east", "west", "south")[: rng.choice((1, 2, 2, 3) if witnesses else (2, 2, 3))][:holders]
    parts = [f"{name}={len(range(index, holders, len(names)))}" for index, name in enumerate(names)]
    return ",".join([*parts, *[f"north={WITNESS}"] * witnesses])


class SwarmNemesis(Nemesis):
    """A fault generator that extends :class:`Nemesis` with admin commands and with faults that destroy data."""

    def __init__(self, rng: Random, plan: Plan) -> None:
        super().__init__(rng, plan.names(), plan.seconds, plan.site_layout())
        self._initial_members, self._spares = self._names[: plan.nodes], self._names[plan.nodes :]
        self._racks = plan.rack_layout()
        self._keyspaces = [*plan.keyspaces(), *_ADDED_KEYSPACES]

    def long_outages(self) -> Iterator[Fault]:
        """Keep one node down or partitioned for a large part of the run."""
        name, (begin, end) = self._rng.choice(self._initial_members), self._instants(0.0, self._end, 2)
        if self._rng.random() < 0.6:
            yield Fault(begin, "kill", {"node": name})
            yield Fault(rounded(end + self._end / 4), "start", {"node": name})
        else:
            yield Fault(begin, "partition", {"sides": name})
            yield Fault(rounded(end + self._end / 4), "heal")

    def hangs(self) -> Iterator[Fault]:
        """Block the event loops of nodes or stall their disks, while their connections stay up."""
        for begin, end in self._fault_periods(0.5, 8.0):
            node = {"node": self._rng.choice(self._names)}
            if self._rng.random() < 0.5:
                yield from (Fault(begin, "hang", node), Fault(end, "resume", node))
            else:
                yield from (Fault(begin, "stall_disk", node), Fault(end, "slow_disk", {**node, "seconds": 0.0}))

    def impaired_links(self) -> Iterator[Fault]:
        """Put a firewall or a bandwidth limit on one direction of some links."""
        rng = self._rng
        for begin, end in self._fault_periods(1.0, 8.0):
            one, other = rng.sample(self._names, 2)
            link = {"directions": rng.choice((f"{one} -> {other}", f"{one} -> *", f"* -> {one}"))}
            if rng.random() < 0.5:
                yield Fault(begin, "firewall", link)
            else:
                yield Fault(begin, "limit_bandwidth", {**link, "bytes_per_second": rng.choice((1000, 4000, 20_000))})
            yield Fault(end, "heal")

    def wrong_clocks(self) -> Iterator[Fault]:
        """Shift the wall clocks of a minority by hours or a year. A node may restart with such a clock."""
        rng = self._rng
        for _ in range((len(self._initial_members) - 1) // 2):
            for begin, end in self._fault_periods(0.5, 8.0):
                name = rng.choice(self._initial_members)
                yield Fault(begin, "wrong_clock", {"node": name, "by_hours": rng.choice(_CLOCK_SHIFTS_HOURS)})
                if rng.random() < 0.3:
                    yield Fault(begin, rng.choice(("kill", "lose_power")), {"node": name})
                    yield Fault(rounded(begin + 0.2), "start", {"node": name})
                yield Fault(end, "wrong_clock", {"node": name, "by_hours": 0})

    def full_disks(self) -> Iterator[Fault]:
        """Keep disks full for so long that background jobs, such as flushes and compactions, fail for lack of space."""
        for begin, end in self._fault_periods(3.0, 12.0):
            name = self._rng.choice(self._names)
            yield Fault(begin, "fill_disk", {"node": name})
            yield Fault(end, "repair_disk", {"node": name})

    def emptied_directories(self) -> Iterator[Fault]:
        """Empty the data directories of some nodes, or of every node in turn."""
        rng = self._rng
        if rng.random() < 0.4:
            at = self._instant()
            for name in rng.sample(self._names, len(self._names)):
                yield Fault(at, "replace_disk", {"node": name})
            return
        for at in self._some_instants(3):
            yield Fault(at, "replace_disk", {"node": rng.choice(self._names)})

    def restored_directories(self) -> Iterator[Fault]:
        """Back up data directories and restore them later."""
        for _ in range(self._rng.randint(1, 2)):
            name, (copied, restored) = self._rng.choice(self._names), self._instants(0.0, self._end, 2)
            yield Fault(copied, "copy_disk", {"node": name})
            yield Fault(restored, "restore_disk", {"node": name})

    def corrupt_tables(self) -> Iterator[Fault]:
        """Corrupt the tables of one node.

        The node may then be restarted, which clears its caches, or decommissioned.
        """
        rng = self._rng
        name = rng.choice(self._initial_members)
        for at in self._some_instants(3):
            yield Fault(at, "corrupt_table", {"node": name, "position": rounded(rng.random())})
            if rng.random() < 0.6:
                yield Fault(at, "kill", {"node": name})
                yield Fault(rounded(at + 0.1), "start", {"node": name})
            if rng.random() < 0.3:
                yield from self._command(rounded(at + 0.5), "leave", node=name)

    def lost_log_tails(self) -> Iterator[Fault]:
        """Cut bytes that were already fsynced off the end of a write-ahead log."""
        for at in self._some_instants(2):
            params = {"node": self._rng.choice(self._names), "bytes": self._rng.choice((1, 40, 300, 6000))}
            yield Fault(at, "lose_log_tail", params)

    def rollbacks(self) -> Iterator[Fault]:
        """Take nodes back to a disk image, or take back only their logs. The image precedes up to three starts."""
        rng = self._rng
        for at in self._instants(0.0, self._end / 2, rng.randint(1, 2)):
            log_only = rng.random() < 0.25
            params = {
                "node": rng.choice(self._initial_members), "stopped": not log_only and rng.random() < 0.5,
                "starts": 0 if log_only else rng.choice((0, 0, 0, 1, 2, 3)), "log_only": log_only,
                "peers": rng.choice(ROLLBACK_PEERS),
            }  # fmt: skip
            yield Fault(at, "roll_back", params)

    def old_images(self) -> Iterator[Fault]:
        """Take a node back to an image that is so old that the tombstones of later deletes have been collected."""
        rng = self._rng
        params = {"node": rng.choice(self._initial_members), "stopped": False, "starts": 0, "log_only": False}
        age = {"age": rounded(self._end * 0.6), "peers": rng.choice(ROLLBACK_PEERS)}
        yield Fault(rounded(self._end * rng.uniform(0.03, 0.1)), "roll_back", params | age)

    def clones(self) -> Iterator[Fault]:
        """Boot a clone of a member's machine for a while."""
        rng = self._rng
        params = {"seconds": rng.choice((1.0, 4.0, 10.0)), "stopped": rng.random() < 0.5}
        yield Fault(self._instant(), "boot_clone", {"node": rng.choice(self._initial_members), **params})

    def restores(self) -> Iterator[Fault]:
        """Restore all nodes from images of different ages at the end of the run. One node boots late."""
        rng = self._rng
        params = {"apart": rng.choice((0.2, 1.0, 3.5)), "late": rng.choice((1.5, 1.5, 10.0, 10.0, 130.0))}
        yield Fault(self._end, "restore_cluster", {**params, "adopts": rng.random() < 0.7})

    def damaged_manifests(self) -> Iterator[Fault]:
        """Damage the end of a manifest, often just after a rebuild, when its last edits are those of sorted loads."""
        rng, at = self._rng, self._instant()
        name = rng.choice(self._initial_members)
        if rng.random() < 0.5:
            yield Fault(at, "replace_disk", {"node": name})
        params = {"node": name, "bytes": rng.choice((1, 5, 150, 600)), "truncates": rng.random() < 0.5}
        yield Fault(rounded(at + rng.uniform(0.3, 2.0)), "damage_manifest", params)

    def joins(self) -> Iterator[Fault]:
        """Add the nodes that were not initial members."""
        for name in self._spares:
            yield from self._command(self._instant(), "join", node=name)

    def leaves(self) -> Iterator[Fault]:
        """Decommission nodes, and let some of them join again."""
        for at in self._some_instants(3):
            name = self._rng.choice(self._names)
            yield from self._command(at, "leave", node=name)
            yield from self._rejoin(at, name)

    def force_removals(self) -> Iterator[Fault]:
        """Force-remove nodes that are down, partitioned or healthy."""
        for at in self._some_instants(2):
            name, before = self._rng.choice(self._names), rounded(max(0.0, at - self._rng.uniform(0.0, 3.0)))
            draw = self._rng.random()
            if draw < 0.6:
                yield Fault(before, "kill", {"node": name})
            elif draw < 0.8:
                yield Fault(before, "partition", {"sides": name})
            yield from self._command(at, "force_remove", node=name)
            yield from self._rejoin(at, name)

    def machines(self) -> Iterator[Fault]:
        """Let the nodes of a new rack join together, and decommission or force-remove whole racks."""
        rng = self._rng
        yield from self._join_together(rounded(self._instant() / 2), self._spares)
        for at in self._some_instants(2):
            rack = self._racks[rng.choice(self._names)]
            names = [name for name in self._names if self._racks[name] == rack]
            kind = rng.choice(("leave", "force_remove"))
            if kind == "force_remove":
                before = rounded(max(0.0, at - rng.uniform(0.0, 3.0)))
                yield from (Fault(before, "lose_power", {"node": name}) for name in names)
            yield from self._command(at, kind, node=",".join(names))
            if kind == "leave" and rng.random() < 0.3:
                yield from self._command(rounded(at + rng.uniform(0.0, 2.0)), "cancel_leave", node=",".join(names))
            elif rng.random() < 0.4:
                yield from self._join_together(at + rng.uniform(1.0, 10.0), names)

    def _join_together(self, at: float, names: list[str]) -> Iterator[Fault]:
        for name in names:
            yield from self._command(rounded(at + self._rng.choice((0.0, 0.0, 0.5, 2.0))), "join", node=name)

    def weights(self) -> Iterator[Fault]:
        rng = self._rng
        for at in self._some_instants(4):
            yield from self._command(at, "set_weight", node=rng.choice(self._names), weight=rng.choice((0.2, 1.0, 5.0)))

    def new_keyspaces(self) -> Iterator[Fault]:
        """Add keyspaces. Two operators may add the same name at once, in different modes."""
        rng = self._rng
        for name in _ADDED_KEYSPACES[: rng.randint(1, 2)]:
            at, modes = rounded(self._instant() / 2), rng.sample(("ap", "cp"), rng.choice((1, 1, 2)))
            for mode in modes:
                yield from self._command(at, "add_keyspace", keyspace=name, mode=mode)

    def keyspace_settings(self) -> Iterator[Fault]:
        """Change the quorums of keyspaces."""
        rng = self._rng
        for at in self._some_instants(3):
            settings = {"r": rng.choice(_QUORUMS), "w": rng.choice(_QUORUMS)}
            yield from self._command(at, "set_keyspace", keyspace=rng.choice(self._keyspaces), **settings)

    def cancelled_leaves(self) -> Iterator[Fault]:
        """Start to decommission a node, and cancel the decommission. The node may then be decommissioned again."""
        rng = self._rng
        at, name = self._instant(), rng.choice(self._initial_members)
        for kind in ("leave", "cancel_leave", "leave", "cancel_leave")[: rng.randint(2, 4)]:
            yield Fault(at, kind, {"node": name, "via": rng.choice(self._names)})
            at = rounded(at + rng.choice((0.05, 0.5, 1.2, 2.5)))

    def raised_replicas(self) -> Iterator[Fault]:
        for at in self._some_instants(2):
            yield from self._command(at, "raise_replicas", by=self._rng.choice((1, 2)))

    def dropped_keyspaces(self) -> Iterator[Fault]:
        """Alternately add and drop the keyspace "scratch".

        Sometimes a node is killed before a drop and restarts only after the keyspace has been added again.
        """
        rng = self._rng
        instants = self._instants(0.0, self._end, rng.randint(2, 5))
        for turn, at in enumerate(instants):
            if turn % 2:
                yield Fault(at, "drop_scratch", {"via": rng.choice(self._names)})
            else:
                yield Fault(at, "add_scratch", {"mode": rng.choice(("ap", "cp")), "via": rng.choice(self._names)})
        if rng.random() < 0.5:
            name = rng.choice(self._initial_members)
            yield Fault(rounded(max(0.0, instants[1] - 0.3)), "kill", {"node": name})
            yield Fault(rounded(instants[:3][-1] + 1.0), "start", {"node": name})

    def _command(self, at: float, kind: str, **params: object) -> Iterator[Fault]:
        """Send an admin command through a random node. Sometimes a second node receives a command at the same time."""
        rng = self._rng
        yield Fault(at, kind, {**params, "via": rng.choice(self._names)})
        draw = rng.random()
        if draw < 0.1:
            yield Fault(at, kind, {**params, "via": rng.choice(self._names)})
        elif draw < 0.2:
            other = rng.choice(("leave", "join", "force_remove"))
            yield Fault(at, other, {"node": rng.choice(self._names), "via": rng.choice(self._names)})

    def _rejoin(self, after: float, name: str) -> Iterator[Fault]:
        if self._rng.random() < 0.4:
            yield from self._command(rounded(after + self._rng.uniform(1.0, 10.0)), "join", node=name)

    def _instant(self) -> float:
        return self._instants(0.0, self._end, 1)[0]

    def _some_instants(self, max_count: int) -> list[float]:
        return self._instants(0.0, self._end, self._rng.randint(1, max_count))
