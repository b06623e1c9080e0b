"""One swarm run: the workloads under faults, the recovery, a restart of all nodes, the final reads and the checks."""

from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from random import Random

from kvbus.cluster.growth import adds_replica
from kvbus.config.node_config import replication_factor
from kvbus.core.keyspace import DEFAULT_KEYSPACE
from kvbus.core.topology.replication_factor import total_replicas
from kvbus.node.machine import Node
from kvbus.sim.plain_client import PlainClient
from kvbus.sim.world import World
from kvbus.testing.convergence import digests_converged
from kvbus.testing.history import History, Operation
from kvbus.testing.linearizability import linearizability
from kvbus.testing.recorder import Recorder
from kvbus.testing.revisions import growing_revisions
from kvbus.testing.verdict import Verdict
from kvbus.torture.checks import invariants
from kvbus.torture.checks.invariants import verdict_of
from kvbus.torture.checks.raft_invariants import assert_replica_invariants
from kvbus.torture.checks.time_indexes import assert_time_indexes
from kvbus.torture.plan import SWARM, Fault, Plan
from kvbus.torture.swarm.backups import Backups
from kvbus.torture.swarm.ballast import BALLAST_FAULT, Ballast
from kvbus.torture.swarm.bank import BANK_KEYSPACE, Bank
from kvbus.torture.swarm.counters import Counters
from kvbus.torture.swarm.direct_gets import read_registers
from kvbus.torture.swarm.feed import Feed
from kvbus.torture.swarm.indexes import IndexedTickets
from kvbus.torture.swarm.items import WATCHED_PREFIX, Items
from kvbus.torture.swarm.live_restores.copies import PlainRestores
from kvbus.torture.swarm.live_restores.tenants import TenantRestore
from kvbus.torture.swarm.operator import Operator
from kvbus.torture.swarm.point_in_time import PointInTime
from kvbus.torture.swarm.preset_clients import PresetClients, RegisterClients, SetClients
from kvbus.torture.swarm.restores.whole_cluster import RESTORE_FAULT, ClusterRestore
from kvbus.torture.swarm.scratch import SCRATCH_FAULTS, Scratch
from kvbus.torture.swarm.session import Session, new_keyspace
from kvbus.torture.swarm.switching import SWITCHED_KEYSPACE, Switching
from kvbus.torture.swarm.typed import TYPED_RATE_SHARE, Typed
from kvbus.torture.workloads.hot_key import HotKey
from kvbus.torture.workloads.registers import CLIENT_TIMEOUT_SECONDS, RegisterClient
from kvbus.torture.workloads.retried_writes import RetriedWrites
from kvbus.torture.workloads.script import Runner
from kvbus.torture.workloads.watcher import Watcher

_POLL_SECONDS = 0.5
_RECOVERY_SECONDS = 240.0
_REBALANCING_SECONDS = _CONVERGENCE_SECONDS = 60.0
_ELECTION_TIMEOUTS = 4
_REGISTER_CLIENTS = 3
_EXPECTED_ERRORS = (*invariants.FAULT_ERRORS, "conflict", "unknown_keyspace", "stale_epoch")


class _Workload:
    """All clients of one keyspace."""

    def __init__(self, plan: Plan, world: World, clients: dict[str, PlainClient], keyspace: str, mode: str) -> None:
        self._plan, self._world = plan, world
        self._rate = plan.rate * (1 - TYPED_RATE_SHARE) if "typed" in plan.workloads else plan.rate
        self._rng = rng = Random(f"workload {plan.seed} {keyspace}")
        self.session = Session(world, clients, rng, keyspace, mode)
        self.items = Items(self.session, rng, plan.workloads)
        is_cp = mode == "cp"
        self.counters = None
        if is_cp and "counters" in plan.workloads:
            self.counters = Counters(self.session, rng, has_ttls="ttls" in plan.workloads)
        self.retried_writes: RetriedWrites | None = None
        self.hot_key: HotKey | None = None
        self.registers = Recorder()
        self._has_registers = is_cp and "registers" in plan.workloads

    def start(self, end: float) -> None:
        """Load data, and run random operations until the virtual time ``end``."""
        timeline = self._world.timeline
        for delay in (0.0, self._rng.uniform(0.5, 4.0)):
            if timeline.now + delay < end:
                timeline.at(timeline.now + delay, self.items.load)
        self._run_random_operations(end)
        for number in range(_REGISTER_CLIENTS if self._has_registers else 0):
            client = self._register_client(number, self.session.choose_node())
            client.work(end - timeline.now, self._plan.rate / _REGISTER_CLIENTS / 2)
        if "direct_gets" in self._plan.workloads:
            self._start_direct_reader(end)
        if self.session.mode == "cp" and "retry_writes" in self._plan.workloads:
            rng = Random(f"retried writes {self._plan.seed} {self.session.keyspace}")
            self.retried_writes = RetriedWrites(self._world, rng, self.session.keyspace, end)
        if self.session.mode == "cp" and "hot_key" in self._plan.workloads:
            rng = Random(f"hot key {self._plan.seed} {self.session.keyspace}")
            self.hot_key = HotKey(self._world, rng, self.session.keyspace, end)

    def read_all(self) -> None:
        """Start the final reads."""
        self.items.read_all()
        if self.counters is not None:
            self.counters.read_all()
        if keys := sorted({operation.key for operation in self.registers.history().operations}):
            client = self._register_client(_REGISTER_CLIENTS, self.session.choose_member())
            for key in keys:
                client.get(key, final=True)

    def operations(self) -> list[Operation]:
        """Return all operations, with the name of the keyspace in front of each key."""
        recorded = (*self.items.recorder.history().operations, *self.registers.history().operations)
        return [replace(each, key=f"{self.session.keyspace}/{each.key}") for each in recorded]

    def _start_direct_reader(self, end: float) -> None:
        plan, timeline, keyspace = self._plan, self._world.timeline, self.session.keyspace
        rng = Random(f"direct reader {plan.seed}")
        if self._has_registers:
            script = read_registers(timeline, rng, self.registers, keyspace, plan.keys, end)
        else:
            changes = [each.params for each in plan.faults if each.kind == "set_keyspace"]
            levels = {each["r"] for each in changes if each["keyspace"] == keyspace}
            is_majority = self.session.mode == "cp" or (keyspace in plan.keyspaces() and levels <= {"quorum", "all"})
            script = self.items.read_directly(rng, end, has_majority_reads=is_majority)
        Runner(timeline, self._world.open_shell(routing="topology"), script)

    def _register_client(self, number: int, node: str) -> RegisterClient:
        rng = Random(f"client {self._plan.seed} {self.session.keyspace} {number}")
        client, keyspace = self.session.connection(node), self.session.keyspace
        return RegisterClient(
            number + 1, node, client, rng, self._world.timeline, self.registers, self._plan.keys, keyspace
        )

    def _run_random_operations(self, end: float) -> None:
        timeline = self._world.timeline
        if timeline.now < end:
            workload = self.counters if self.counters is not None and self._rng.random() < 0.25 else self.items
            workload.run_random_operation()
            timeline.at(timeline.now + self._rng.expovariate(self._rate), partial(self._run_random_operations, end))


class SwarmScenario:
    """One run of a swarm plan or of a preset. A preset has its own clients instead of the swarm's workloads."""

    def __init__(self, plan: Plan, world: World) -> None:
        self._plan, self._world = plan, world
        self._operator = Operator(plan, world, self._add_workload)
        self._clients: dict[str, PlainClient] = {}
        self._workloads: list[_Workload] = []
        self._preset: PresetClients | None = None
        if plan.theme != SWARM:
            self._preset = (RegisterClients if plan.mode == "cp" else SetClients)(plan, world, self._operator.injector)
        self._watcher: Watcher | None = None
        self._scratch: Scratch | None = None
        self._ballast: Ballast | None = None
        self._has_destroyed_cp_writes = False
        self._backups = Backups(
            world, Random(f"backup {plan.seed}"), lambda: [each.session for each in self._workloads]
        )
        self._has_backups = plan.has_fault("backup")
        self._errors = (*_EXPECTED_ERRORS, "corrupt") if plan.has_fault("corrupt_table") else _EXPECTED_ERRORS
        self._bank: Bank | None = None
        self._feed: Feed | None = None
        self._indexed: IndexedTickets | None = None
        self._point_in_time: PointInTime | None = None
        self._tenant_restore: TenantRestore | None = None
        self._plain_restores: PlainRestores | None = None
        self._switching: Switching | None = None
        self._typed: list[Typed] = []
        self._end = 0.0
        self._recovery_failure = ""
        # The verdicts of a run that has gone on to restore the cluster, which undoes the state that they concern.
        self._verdicts: tuple[Verdict, ...] = ()

    def history(self) -> History:
        """Return the operations of all keyspaces."""
        operations = self._swarm_operations() if self._preset is None else self._preset.recorder.history().operations
        return History(operations, {"seed": self._plan.seed, "mode": self._plan.mode, "theme": self._plan.theme})

    def run(self) -> None:
        """Run the plan up to the final reads."""
        plan, world, operator, timeline = self._plan, self._world, self._operator, self._world.timeline
        if self._preset is None:
            # A failed assertion ends the run, and would keep a preset from showing what a bug does to the clients.
            assert_replica_invariants(world, self._operator.losses.unaware)
            assert_time_indexes(world, Random(plan.seed))
        self._connect()
        if not self._recover("at the first start"):
            return
        if "bank" in plan.workloads and not self._open_bank():
            return
        if "typed" in plan.workloads and not self._open_typed():
            return
        if plan.has_fault("switch") and not self._open_switched():
            return
        if self._preset is not None:
            self._preset.start()
        self._end = timeline.now + plan.seconds
        if self._switching is not None:
            self._switching.start(self._end)
        for typed in self._typed:
            typed.start(self._end)
        if self._bank is not None:
            self._bank.start(self._end)
        if self._preset is None:
            for name, mode in plan.keyspaces().items():
                self._add_workload(name, mode)
        if "feed" in plan.workloads:
            self._feed = Feed(world, self._clients, Random(f"feed clients {plan.seed}"), plan.rate / 2)
            self._feed.start(self._end)
        if "indexes" in plan.workloads:
            self._indexed = IndexedTickets(world, self._clients, Random(f"index clients {plan.seed}"), plan.rate / 2)
            self._indexed.start(self._end)
        if "point_in_time" in plan.workloads:
            self._point_in_time = PointInTime(world, self._clients, Random(f"point in time clients {plan.seed}"))
            self._point_in_time.start(self._end)
        if "tenant_restore" in plan.workloads:
            self._tenant_restore = TenantRestore(world, Random(f"tenant restore clients {plan.seed}"), self._end)
        if "plain_restore" in plan.workloads:
            rng = Random(f"plain restore clients {plan.seed}")
            self._plain_restores = PlainRestores(world, rng, rng.choice([*plan.keyspaces().values()]), self._end)
        if "watches" in plan.workloads:
            self._watcher = Watcher(world, plan.keyspaces()[DEFAULT_KEYSPACE], WATCHED_PREFIX.encode())
        if self._has_backups:
            self._backups.write_chain(self._end)
        if plan.has_fault(*SCRATCH_FAULTS):
            self._scratch = Scratch(plan, world, self._clients)
            self._scratch.start(self._end)
        if plan.has_fault(BALLAST_FAULT):
            self._ballast = Ballast(plan, world, self._clients, self._end)
        actors = {
            "switch": self._switching,
            BALLAST_FAULT: self._ballast,
            **dict.fromkeys(SCRATCH_FAULTS, self._scratch),
        }
        for fault in [each for each in plan.faults if each.kind != RESTORE_FAULT]:
            actor = actors.get(fault.kind) or operator
            action = self._backups.take if fault.kind == "backup" else partial(actor.apply, fault)
            timeline.at(timeline.now + fault.at, action)
        timeline.run(plan.seconds + CLIENT_TIMEOUT_SECONDS)
        if self._preset is not None:
            operator.heal()
            self._restore_membership()
            self._preset.check_repair()
        operator.end_faults()
        if not self._recover("after the faults stopped"):
            return
        if self._ballast is not None:
            self._ballast.enlarge_disks()
        self._has_destroyed_cp_writes = operator.has_unrepairable_group()
        operator.replace_corrupt_directories()
        if not self._recover("after corrupt directories were emptied") or self._has_destroyed_cp_writes:
            return
        for restore in self._live_restores():
            restore.finish()
            if not self._recover("after a restore was finished"):
                return
        if self._switching is not None:
            self._switching.run_refused()
            if not self._recover("after the postponed switches"):
                return
            self._switching.switch_without_faults()
            if not self._recover("after the last switch"):
                return
        if self._has_backups:
            self._backups.run_drill()
        operator.restart_all()
        if not self._recover("after all nodes were restarted"):
            return
        if not self._check_keyspace_modes().passed:
            return
        self._connect()
        timeout_ms = max(process.config.failure_timeout_ms for process in self._world.processes.values())
        timeline.run(_ELECTION_TIMEOUTS * timeout_ms / 1000)
        self._world.timeline.poll(_CONVERGENCE_SECONDS, self._has_converged)
        if self._has_backups:
            self._world.timeline.poll(_RECOVERY_SECONDS, lambda: not self._backups.running)
            self._backups.take()
            self._world.timeline.poll(_RECOVERY_SECONDS, lambda: not self._backups.running)
        for restore in self._live_restores():
            restore.read_all()
        for workload in self._workloads:
            workload.read_all()
        for typed in self._typed:
            typed.read_all()
        for optional in (self._scratch, self._bank, self._switching, self._preset):
            if optional is not None:
                optional.read_all()
        timeline.run(CLIENT_TIMEOUT_SECONDS + _POLL_SECONDS)
        self._stop_when_quiet()
        for fault in [each for each in plan.faults if each.kind == RESTORE_FAULT][:1]:
            self._verdicts = self.verdicts()
            if all(verdict.passed for verdict in self._verdicts):
                operator.retire()
                modes = {name: world.keyspace(name).mode for name in plan.keyspaces()}
                self._verdicts += (ClusterRestore(world, Random(f"restore {plan.seed}"), modes, fault.params).run(),)

    def verdicts(self) -> tuple[Verdict, ...]:
        """Check the run. The data are not checked if the cluster did not recover or the faults destroyed CP writes."""
        if self._verdicts:
            return self._verdicts
        operator, operations = self._operator, self._swarm_operations()
        reason = self._recovery_failure or "rebalancing finished and every member became ready"
        verdicts = [
            invariants.started(self._world, operator.injector),
            operator.losses.verdict(),
            Verdict(checker="recovered", ok=not self._recovery_failure, reason=reason, judged=1),
            modes := self._check_keyspace_modes(),
            *(self._preset.verdicts() if self._preset is not None else ()),
        ]
        if self._recovery_failure or self._has_destroyed_cp_writes or not modes.passed:
            return _one_per_checker(verdicts)
        verdicts += [
            invariants.no_false_loss(self._world),
            invariants.expected_errors(operations, self._errors),
            invariants.final_reads(operations),
            invariants.settled(self._world),
            *self._convergence(),
            self._check_replication(),
            *(each.verdict() for each in (self._scratch, self._bank, self._switching) if each is not None),
            operator.clocks.verdict(),
        ]
        has_served_wrong_time = operator.clocks.has_served_wrong_time
        if not has_served_wrong_time:
            verdicts += [_in_keyspace(each.session.keyspace, each.verdict(operator.losses)) for each in self._typed]
        # Unlike ``wrong_clock``, these faults may affect a majority of the clocks.
        clocks_are_right = not (has_served_wrong_time or self._plan.has_fault("set_clock_rate", "jump_clock"))
        for workload in self._workloads:
            results = workload.items.verdicts(operator.losses, clocks_are_right=clocks_are_right)
            if (registers := workload.registers.history()).operations:
                results += [linearizability(registers), growing_revisions(registers)]
            if not has_served_wrong_time:
                checked = workload.counters, workload.retried_writes, workload.hot_key
                results += [each.verdict() for each in checked if each is not None]
            verdicts += [_in_keyspace(workload.session.keyspace, each) for each in results]
        if self._has_backups and not has_served_wrong_time:
            verdicts.append(self._backups.verdict(max(operator.losses.ap_writes_after, operator.losses.power_cut_at)))
        # A watcher may have seen an AP write that a fault legitimately destroyed later. Skip the check if that is
        # possible.
        may_have_lost = has_served_wrong_time or (self._plan.mode != "cp" and operator.losses.weak_writes_after >= 0)
        if self._watcher is not None and not may_have_lost:
            verdicts.append(self._watcher.verdict())
        if self._feed is not None:
            verdicts.append(self._feed.verdict(clocks_are_right=clocks_are_right))
        if self._indexed is not None:
            verdicts.append(self._indexed.verdict())
        if self._point_in_time is not None:
            verdicts.append(self._point_in_time.verdict(clocks_are_right=clocks_are_right))
        if self._tenant_restore is not None:
            verdicts.append(self._tenant_restore.verdict(clocks_are_right=clocks_are_right))
        if self._plain_restores is not None:
            safe_after = operator.losses.safe_after(is_weak=False, removes=False, is_final=True)
            verdicts.append(self._plain_restores.verdict(ap_writes_after=safe_after))
        return _one_per_checker(verdicts)

    def _live_restores(self) -> list[TenantRestore | PlainRestores]:
        return [each for each in (self._tenant_restore, self._plain_restores) if each is not None]

    def _swarm_operations(self) -> tuple[Operation, ...]:
        operations = (each for load in self._workloads for each in load.operations())
        return tuple(sorted(operations, key=lambda each: each.start))

    def _restore_membership(self) -> None:
        """Wait for rebalancing, and let the decommissioned nodes join again, because each has a client of a preset."""
        world = self._world

        def is_finished() -> bool:
            return not invariants.unfinished_change(world) or bool(self._operator.injector.recovery_failures)

        world.settle()
        world.timeline.poll(_REBALANCING_SECONDS, is_finished)
        if former := [name for name in world.names if name not in world.members()]:
            for name in former:
                self._operator.apply(Fault(0.0, "join", {"node": name}))
            world.timeline.poll(_REBALANCING_SECONDS, is_finished)

    def _connect(self) -> None:
        for name in self._world.members():
            if name not in self._clients:
                self._clients[name] = self._world.open_plain_client(name)

    def _open_bank(self) -> bool:
        """Add the bank's keyspace before the faults begin, and return whether the cluster is stable afterwards."""
        self._world.change_members("admin.keyspace", {"name": BANK_KEYSPACE, "mode": "cp", "placement": "tags"})
        self._operator.modes[BANK_KEYSPACE] = ["cp"]
        self._bank = Bank(self._plan, self._world, self._clients, self._errors)
        return self._recover("after the bank's keyspace was added")

    def _open_typed(self) -> bool:
        """Add a typed keyspace for each mode of the plan, and return whether the cluster is stable afterwards."""
        for mode in self._plan.keyspaces().values():
            self._typed.append(Typed(self._plan, self._world, self._clients, mode, self._errors))
            name = self._typed[-1].session.keyspace
            self._world.change_members("admin.keyspace", new_keyspace(name, mode) | {"typed": True})
            self._operator.modes[name] = [mode]
        return self._recover("after the typed keyspaces were added")

    def _open_switched(self) -> bool:
        """Add the keyspace that is switched, and return whether the cluster is stable afterwards."""
        self._switching = Switching(self._plan, self._world, self._clients, self._operator, self._errors)
        self._switching.add_keyspace()
        return self._recover("after the switched keyspace was added")

    def _add_workload(self, keyspace: str, mode: str) -> None:
        workload = _Workload(self._plan, self._world, self._clients, keyspace, mode)
        self._workloads.append(workload)
        workload.start(self._end)

    def _stop_when_quiet(self) -> None:
        """Run until no node has an operation in flight and the replicas are equal, or until the time is up.

        Replicas that were equal before the final reads may differ again for some seconds. Nodes purge a dead record
        at slightly different times, and a repair during that window brings the record back on some of them.
        """
        world, timeline = self._world, self._world.timeline
        end = timeline.now + _CONVERGENCE_SECONDS
        while True:
            # The watcher keeps sending requests. Stop between two of them.
            timeline.run(CLIENT_TIMEOUT_SECONDS, until=lambda: invariants.settled(world).passed)
            if timeline.now >= end or all(verdict.ok is not False for verdict in self._convergence()):
                return
            timeline.run(_POLL_SECONDS)

    def _recover(self, when: str) -> bool:
        """Wait until the cluster is stable, and return whether it became stable in time."""
        self._world.timeline.poll(
            _RECOVERY_SECONDS, lambda: not self._instability() or bool(self._operator.injector.recovery_failures)
        )
        if unfinished := self._instability():
            self._recovery_failure = f"{when}: {unfinished}"
        return not unfinished

    def _instability(self) -> str:
        """Describe why the cluster is not stable yet. Return an empty string if it is stable."""
        if change := invariants.unfinished_change(self._world, self._partitions_that_cannot_grow()):
            return change
        if self._ballast is not None and (full := self._ballast.full_members()):
            return f"the disk of {', '.join(full)} stayed full"
        if self._switching is not None and self._switching.running:
            return "a command that switches modes did not end"
        if unready := [name for name in self._world.members() if not self._is_as_ready_as_expected(name)]:
            return f"{', '.join(unready)} did not become ready"
        return ""

    def _partitions_that_cannot_grow(self) -> list[int]:
        """Return the partitions that gain no replica until the operator replaces a corrupt, rebuilding owner."""
        world, state = self._world, self._world.topology.state
        corrupt = [world.processes.get(name) for name in self._operator.injector.corrupted]
        blocked = {each.index for each in corrupt if each and each.is_up and _is_rebuilding(each.node)}
        return [at for at, owners in enumerate(state.owners) if blocked & {*owners} and adds_replica(state, at)]

    def _is_as_ready_as_expected(self, name: str) -> bool:
        """Return True if a member is ready, or if a corrupt table blocks its rebuild or its catch-up.

        Neither can finish until the operator replaces the corrupt data directory.
        """
        node = self._world.processes[name].node
        return (
            node.is_ready()
            or (_is_rebuilding(node) and name in self._operator.injector.corrupted)
            or (node.is_catching_up() and self._operator.has_unrepairable_group())
        )

    def _check_keyspace_modes(self) -> Verdict:
        """Check that each keyspace was created with only one mode, and that every member serves it in that mode."""
        world, violations = self._world, list[str]()
        running = [process for name in world.members() if (process := world.processes.get(name)) and process.is_up]
        for name, confirmed in self._operator.modes.items():
            keyspaces = [process.node.keyspaces.get(name) for process in running]
            served = [each.mode if each else "missing" for each in keyspaces if each or not self._recovery_failure]
            if len({*confirmed, *served}) > 1:
                violations.append(f"keyspace {name} was confirmed as {confirmed} and is served as {served}")
        return verdict_of("keyspaces", violations, "every keyspace kept its mode", len(self._operator.modes))

    def _check_replication(self) -> Verdict:
        """Check that every partition has as many owners as the replication factor, unless there are too few members."""
        topology = self._world.topology
        replicas, violations = topology.replicas, list[str]()
        if total_replicas(replicas) < self._operator.replicas:
            violations.append(f"the topology has {replicas} replicas, but {self._operator.replicas} were confirmed")
        expected = replication_factor(replicas, [topology.members[node] for node in topology.state.current_members()])
        violations += [
            f"a partition has {len(row)} owners, not {expected}" for row in topology.owners if len(row) != expected
        ]
        return verdict_of("replicated", violations, "every partition has all its replicas", topology.partitions)

    def _has_converged(self) -> bool:
        """Return whether all hints have been handed off and the replicas of every partition are equal."""
        running = [process for process in self._world.processes.values() if process.is_up]
        modes = [mode for process in running for mode in process.node.modes.values()]
        if any(mode.status().get("fallback_partitions") for mode in modes):
            return False
        return all(verdict.ok is not False for verdict in self._convergence())

    def _convergence(self) -> list[Verdict]:
        names = [*self._operator.modes, *([SWITCHED_KEYSPACE] if self._switching is not None else [])]
        verdicts = ((name, digests_converged(self._world.digests(name))) for name in names)
        return [_in_keyspace(name, verdict) for name, verdict in verdicts]


def _in_keyspace(keyspace: str, verdict: Verdict) -> Verdict:
    return replace(verdict, reason=f"{keyspace}: {verdict.reason}")


def _one_per_checker(verdicts: Sequence[Verdict]) -> tuple[Verdict, ...]:
    """Keep one verdict per checker: its first failure, or its first verdict if it never failed.

    Omit the checkers that had nothing to check.
    """
    merged: dict[str, Verdict] = {}
    for verdict in verdicts:
        if verdict.ok is None and not verdict.judged:
            continue
        first = merged.setdefault(verdict.checker, replace(verdict, judged=0))
        merged[verdict.checker] = replace(verdict if first.passed else first, judged=first.judged + verdict.judged)
    return tuple(merged.values())


def _is_rebuilding(node: Node) -> bool:
    return any(mode.status().get("filling") for mode in node.modes.values())
