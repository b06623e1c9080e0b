"""One liveness run: the permanent fault, the requests while it lasts, the remedy and the final reads."""

from collections import Counter
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from math import inf
from random import Random

from kvbus.backup.manifest import KeyspaceBackup
from kvbus.backup.procedure import Backup, BackupOptions
from kvbus.core.keyspace import DEFAULT_KEYSPACE
from kvbus.errors import ClientError
from kvbus.sim.world import World
from kvbus.switch.procedure import ModeSwitch, SwitchOptions
from kvbus.testing.history import History
from kvbus.testing.lost_writes import lost_writes
from kvbus.testing.verdict import Verdict
from kvbus.torture.checks import invariants
from kvbus.torture.liveness.clients import PREFIX, Attempt, Clients
from kvbus.torture.liveness.draw import GRACE_SECONDS, checks_begin_at
from kvbus.torture.liveness.exceptions import Exceptions
from kvbus.torture.liveness.faults import VictimFault
from kvbus.torture.plan import Fault, Plan
from kvbus.torture.swarm.backup_driver import SimulatedDriver
from kvbus.torture.swarm.operator import Operator
from kvbus.torture.swarm.scratch import SCRATCH_FAULTS, Scratch
from kvbus.torture.swarm.switching import InterruptibleDriver

_PROMPT_SECONDS, _POLL_SECONDS, _BACKUP_SECONDS, _REMEDY_SECONDS = 1.0, 0.5, 90.0, 90.0
_REMOVAL_ATTEMPTS = 3


class LivenessScenario:
    """One run of a liveness plan. The *victim* is the member that fails."""

    def __init__(self, plan: Plan, world: World) -> None:
        self._plan, self._world, self._timeline = plan, world, world.timeline
        self._rng = Random(f"liveness run {plan.seed}")
        self._clients = Clients(plan, world, self._healthy)
        self._operator = Operator(plan, world, self._clients.start)
        self._exceptions = Exceptions(world, self._operator.losses, self._clients.written_at)
        self._failure = next((fault.params for fault in plan.faults if fault.kind == "fail_permanently"), None)
        self._fault = VictimFault(plan, world, self._operator, self._rng)
        # The victim, and all members at the time of its failure.
        self._victim, self._members = "", list[str]()
        self._verdicts: list[Verdict] = []
        # The number of attempts that were allowed to fail, by checker and exception.
        self._excused = Counter[tuple[str, str]]()

    def history(self) -> History:
        """Return the puts and the final reads. Each keyspace is recorded as the set of its keys."""
        return self._clients.recorder.history()

    def verdicts(self) -> tuple[Verdict, ...]:
        started = invariants.started(self._world, self._operator.injector)
        return (started, *self._verdicts)

    def run(self) -> None:
        """Run the plan, apply the remedy and read all keys."""
        plan, timeline = self._plan, self._timeline
        for keyspace, mode in plan.keyspaces().items():
            self._clients.start(keyspace, mode)
        actions: dict[str, Callable[[Fault], object]] = {
            "fail_permanently": lambda fault: self._fail(),
            "backup": lambda fault: self._back_up(list(plan.keyspaces()), {}),
            "switch": self._switch,
            "set_value_size": lambda fault: setattr(self._clients, "value_bytes", fault.params["bytes"]),
            **dict.fromkeys(SCRATCH_FAULTS, Scratch(plan, self._world, {}).apply),
        }
        for fault in plan.faults:
            timeline.at(fault.at, partial(actions.get(fault.kind, self._operator.apply), fault))
        timeline.run(checks_begin_at(plan))
        if self._failure is not None:
            attempts, is_second_loss = self._observe_service(), self._exceptions.is_second_loss()
            problem = self._apply_remedy(str(self._failure["remedy"]))
            self._report("remedy", 1, [problem] if problem else [])
            if not problem:
                if self._victim not in self._world.members():
                    # The victim may still be running, and must not attract the clients again.
                    timeline.run(_PROMPT_SECONDS)
                    if self._exceptions.blocked_at < inf:
                        timeline.run(max(0.0, self._exceptions.blocked_at + GRACE_SECONDS - timeline.now))
                    attempts += self._clients.resume(2 * _PROMPT_SECONDS)
                    self._fault.end()
                    self._world.kill(self._victim)
                if not is_second_loss:
                    self._check_writes()
            if not is_second_loss:
                self._verdicts.append(invariants.no_false_loss(self._world))
            for checker in ("members", "clients", "scans", "watches", "locks", "backups"):
                checked = [each for each in attempts if each.checker == checker]
                failed = [each for each in checked if each.error or each.end - each.start > _PROMPT_SECONDS]
                self._report(checker, len(checked), [each.describe() for each in failed])

    def _healthy(self) -> list[str]:
        """Return the running members, except for the victim and those that are leaving."""
        world, excluded = self._world, (self._victim, *self._world.leaving())
        names = [name for name in world.members() if name in world.processes and name not in excluded]
        return [name for name in names if world.processes[name].is_up]

    def _fail(self) -> None:
        """End all other faults, and give the victim its permanent one."""
        if self._victim or self._failure is None:
            return
        world, injector = self._world, self._operator.injector
        members = self._members = [name for name in world.members() if name in world.processes]
        injector.apply(Fault(0.0, "heal"))
        for name in members:
            injector.repair_machine(name)
            injector.apply(Fault(0.0, "start", {"node": name}))
        self._victim = str(self._failure["node"]) if self._failure["node"] in members else members[-1]
        self._exceptions.record_failure(self._victim, self._fault.how)
        world.log_event(self._victim, f"fails permanently: {self._fault.how}")
        self._fault.inject(self._victim, members)

    def _switch(self, fault: Fault) -> None:
        """Switch the default keyspace to the other mode. The victim fails when the command reaches the fault's step."""
        mode = "ap" if self._plan.mode == "cp" else "cp"
        options = SwitchOptions(run_id="1", keyspace=DEFAULT_KEYSPACE, generation=0, mode=mode, keeps_newest=True)
        driver = InterruptibleDriver(self._world, self._rng)
        driver.before_step = lambda step: self._fail() if step == fault.params["step"] else None
        procedure = ModeSwitch(options, lambda phase, done, total: None).run()
        driver.run(procedure, lambda error: self._world.log_event("operator", f"switch to {mode}: {error or 'done'}"))

    def _back_up(self, keyspaces: list[str], results: dict[str, Attempt]) -> None:
        """Back up the keyspaces in turn. Each backup must contain the writes that were acknowledged before it."""
        driver, start, keyspace = SimulatedDriver(self._world, self._rng), self._timeline.now, keyspaces[-1]
        expected = set(self._clients.written_at[keyspace])
        results[keyspace] = Attempt("backups", keyspace, b"", start, inf, "", "backup")

        def finish(result: dict[str, KeyspaceBackup] | ClientError) -> None:
            if isinstance(result, ClientError):
                if self._exceptions.overlaps_switch(start):
                    self._back_up(keyspaces, results)
                    return
                error = str(result)
            else:
                missing = expected.difference(*(page.keys for page in driver.pages(result[keyspace])))
                error = f"it lacks {min(missing)!r}" if missing else ""
            # A backup has to finish, but not promptly.
            results[keyspace] = results[keyspace]._replace(end=start, error=error)
            if keyspaces[:-1]:
                self._back_up(keyspaces[:-1], results)

        options = BackupOptions(
            run_id=self._rng.randbytes(8), keyspaces=[keyspace], each_group=self._exceptions.has_unnoticed_delay()
        )
        driver.run(Backup(options, lambda done, total: None).run(), finish)

    def _observe_service(self) -> list[Attempt]:
        """Check the readiness until the workload ends, and return the attempts that must have succeeded meanwhile."""
        timeline, clients, exceptions, start = self._timeline, self._clients, self._exceptions, self._timeline.now
        backups, unready = dict[str, Attempt](), list[str]()
        self._back_up(list(clients.written_at), backups)
        # A node that joins later needs a moment to start.
        while timeline.now < self._plan.seconds:
            unready += self._unready(
                [name for name in self._healthy() if name in self._members], exceptions.excuses_unready
            )
            timeline.run(_POLL_SECONDS)
        attempts = clients.finish(start)
        timeline.poll(_REMEDY_SECONDS, lambda: not exceptions.overdue_rebuilds())
        unready += [f"{name} does not finish its rebuild" for name in exceptions.overdue_rebuilds()]
        self._report("ready", len(self._healthy()), unready)
        timeline.poll(_BACKUP_SECONDS, lambda: all(each.end < inf for each in backups.values()))
        excuses = [(each, exceptions.excuse(each)) for each in (*attempts, *backups.values())]
        self._excused = Counter((each.checker, excuse.value) for each, excuse in excuses if excuse is not None)
        return [each for each, excuse in excuses if excuse is None]

    def _apply_remedy(self, remedy: str) -> str:
        """Replace or force-remove the victim. Return the reason if the cluster does not become stable."""
        world, victim = self._world, self._victim
        world.log_event("operator", f"remedy: {remedy}")
        if self._is_victim_listed():
            if remedy == "replace" or self._exceptions.forbids_removal():
                self._fault.end()
                world.kill(victim)
                world.heal()
                self._operator.injector.repair_machine(victim)
                self._operator.rebuild(victim)
            elif refusal := self._force_remove():
                return f"{victim} was not force-removed: {refusal}"

        def instability() -> str:
            return invariants.unfinished_change(world) or "; ".join(self._unready(world.members()))

        self._timeline.poll(_REMEDY_SECONDS, lambda: not instability())
        return instability()

    def _force_remove(self) -> str:
        """Force-remove the victim, which keeps its fault. Return the last error if that fails."""
        refusal = ""
        for _ in range(_REMOVAL_ATTEMPTS):
            try:
                client = self._world.client(self._rng.choice(self._healthy()))
                client.admin("leave", {"name": self._victim, "lost": True})
            except ClientError as error:
                refusal = str(error)
            if not self._is_victim_listed():
                return ""
        return refusal

    def _is_victim_listed(self) -> bool:
        """Return whether an operator still sees the victim as a member. Only the victim may know that it has left."""
        topologies = [self._world.processes[name].topology for name in self._healthy()] or [self._world.topology]
        return max(topologies, key=lambda each: each.epoch).state.named(self._victim) is not None

    def _unready(
        self, names: list[str], is_excused: Callable[[str, str], bool] = lambda name, reason: False
    ) -> list[str]:
        return [
            f"{name} is not ready at {self._timeline.now:.3f} s: {reason}"
            for name in names
            for reason in self._world.processes[name].node.unready_reasons()
            if not is_excused(name, reason)
        ]

    def _check_writes(self) -> None:
        world, recorder = self._world, self._clients.recorder
        for keyspace in self._clients.written_at:
            client = world.client(world.owners(keyspace, b"")[0], keyspace=keyspace)
            number = recorder.begin(self._timeline.now, 0, "read", keyspace, final=True)
            keys = [entry.key.decode() for entry in client.scan(PREFIX)]
            recorder.end(number, self._timeline.now, "ok", found=keys)
        self._verdicts.append(replace(lost_writes(self.history()), checker="durable"))

    def _report(self, checker: str, count: int, problems: list[str]) -> None:
        reason, details = problems[0] if problems else "nothing failed", tuple(problems[1:])
        details += tuple(f"not checked, {why}: {n}" for (name, why), n in self._excused.items() if name == checker)
        self._verdicts.append(Verdict(checker=checker, ok=not problems, reason=reason, judged=count, details=details))
