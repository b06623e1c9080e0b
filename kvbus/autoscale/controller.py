"""The autoscaler's control loop: observe the cluster, decide, and add or remove one node at a time.

A *provider* starts and stops the nodes. Every action is derived from the state that the cluster and the provider
report. A controller can therefore be killed at any moment, and a new controller can take over on any machine. The new
controller does not know how long the load has been high or low, so it restarts its waiting periods. It also does not
continue a resize by several nodes, but decides again from the load.
"""

from collections import deque
from collections.abc import Callable
from dataclasses import replace
from math import inf
from typing import Protocol

from kvbus.autoscale.policy import Decision, Rules, Sample, decide, desired_nodes, is_unneeded, next_baseline
from kvbus.autoscale.providers import Provider
from kvbus.autoscale.view import View
from kvbus.errors import KvbusError

_RETRY_ADD_SECONDS = 120.0
_JOIN_SECONDS = 300.0
"""How long a new node may take to join before its request is reported as unmet."""
_LINGER_SECONDS = 35.0
"""How long a decommissioned node keeps running to redirect clients, which refresh the topology every 30 s."""
_INTERRUPTIONS = ("member away", "change under way", "request unmet")
"""The causes of the decisions after which a resize continues."""


class Cluster(Protocol):
    """The cluster operations that the controller needs.

    :class:`kvbus.autoscale.view.ClusterMonitor` implements them.
    """

    def observe(self) -> View:
        """Return the cluster's current state."""
        ...

    def leave(self, name: str) -> None:
        """Start decommissioning a member, without waiting for it to finish."""
        ...


class Controller:
    """Keeps one cluster at the size that its load requires. ``report`` receives one line of text for each action."""

    def __init__(
        self,
        rules: Rules,
        cluster: Cluster,
        provider: Provider,
        *,
        clock: Callable[[], float],
        report: Callable[[str], object],
        is_dry: bool = False,
        linger: float = _LINGER_SECONDS,
    ) -> None:
        self._rules = rules
        self._cluster = cluster
        self._provider = provider
        self._clock = clock
        self._report = report
        self._is_dry = is_dry
        self.cluster_name = ""
        self._history: deque[Sample] = deque()
        self._linger = linger
        # The size at which the current resize by several nodes ends.
        self._goal: int | None = None
        # The sample that shows whether the nodes added since then have relieved a cluster that refuses operations.
        self._baseline: Sample | None = None
        # ``_requested_at`` maps each new node to the time at which the provider was asked to start it. ``_left_at``
        # maps each former member to the time at which the controller first saw that it had left.
        self._requested_at: dict[str, float] = {}
        self._left_at: dict[str, float] = {}
        self._joining_since: dict[str, float] = {}

    @property
    def last(self) -> Sample | None:
        """The most recent sample."""
        return self._history[-1] if self._history else None

    def reconcile(self) -> Decision:
        """Run one iteration of the control loop.

        If an action fails, the returned decision describes the failure, and a later iteration retries the action.
        """
        try:
            view = self._cluster.observe()
            self.cluster_name, now = view.cluster, self._clock()
            self._stop_former_members(view, now)
            self._record_sample(view, now)
            # A cluster cannot have fewer nodes than its replication factor.
            min_nodes = max(self._rules.min, view.replicas)
            stride, nodes = view.replicas if view.copysets else 1, len(view.staying)
            rules = replace(self._rules, min=min_nodes, max=max(self._rules.max, min_nodes), stride=stride)
            if self._goal is not None and not 0 < abs(self._goal - nodes) <= max(stride, nodes):
                self._goal = None
            self._continue_requests(rules, view, now)
            decision = self._unmet_request(now) or decide(rules, self._history, now, self._goal, self._baseline)
            if decision.step and not self._is_dry:
                self._step(decision, rules, view, now)
                self._plan_resize(decision, rules)
            elif decision.cause not in _INTERRUPTIONS:
                self._goal = None
            if decision.cause in ("on target", "below target", "at min"):
                self._baseline = None
        except (KvbusError, OSError) as error:
            return Decision(0, "failed", " ".join(str(error).split()))
        return decision

    def _plan_resize(self, decision: Decision, rules: Rules) -> None:
        """Set the size at which the resize ends, after ``decision`` has been carried out."""
        last = self._history[-1]
        if decision.cause == "above target":
            self._baseline = next_baseline(self._baseline, last)
        if decision.cause in ("above target", "below target"):
            self._goal = rules.resized(last.nodes, decision.step, desired_nodes(rules, last))
        if self._goal == last.nodes + decision.step or decision.cause in ("below min", "above max"):
            self._goal = None

    def _record_sample(self, view: View, now: float) -> None:
        unavailable = ", ".join(f"{member.name} is {member.status}" for member in view.current if member.status != "up")
        self._joining_since = {name: self._joining_since.get(name, now) for name in self._provider.starting(view)}
        changes = [f"{name} has not joined yet" for name in self._joining_since]
        changes += [f"{member.name} is leaving" for member in view.current if member.is_leaving]
        changes += [f"{name} has left and is about to be stopped" for name in self._left_at]
        changes += [f"{view.moving} replicas are being rebalanced"] if view.moving else []
        self._history.append(
            Sample(
                at=now,
                nodes=len(view.staying),
                load=view.load,
                disk=view.disk,
                refused=view.refused,
                unavailable=unavailable,
                change=", ".join(changes),
                joining=tuple(self._joining_since),
                is_data_lost=view.is_data_lost,
            )
        )
        while len(self._history) > 1 and self._history[1].at <= now - self._rules.window_seconds:
            self._history.popleft()

    def _stop_former_members(self, view: View, now: float) -> None:
        """Stop the nodes that have left the cluster, even if an earlier controller decommissioned them."""
        if self._is_dry:
            return
        self._left_at = {name: self._left_at.get(name, now) for name in self._provider.left(view)}
        for name in [name for name, since in self._left_at.items() if now - since >= self._linger]:
            self._provider.remove(name, view)
            del self._left_at[name]
            self._report(f"{name} has left and was removed")

    def _continue_requests(self, rules: Rules, view: View, now: float) -> None:
        """Withdraw or repeat the requests for nodes that have not joined, even if an earlier controller made them."""
        if self._is_dry:
            return
        for name in self._history[-1].joining:
            is_member = any(member.name == name for member in view.current)
            if not is_member and is_unneeded(rules, self._history, now, name) and self._provider.withdraw(name, view):
                self._goal = None
                self._requested_at.pop(name, None)
                del self._joining_since[name]
                self._report(f"{name} was withdrawn: it has not joined and is no longer needed")
            elif now - self._requested_at.get(name, -inf) >= _RETRY_ADD_SECONDS:
                self._add(name, view, now)

    def _unmet_request(self, now: float) -> Decision | None:
        for name, since in self._joining_since.items():
            if now - since >= _JOIN_SECONDS and not self._history[-1].unavailable:
                advice = "check that there is room for it, and read its log"
                return Decision(0, "request unmet", f"{name} has not joined after {now - since:.0f} s; {advice}")
        return None

    def _step(self, decision: Decision, rules: Rules, view: View, now: float) -> None:
        if decision.step > 0:
            self._add(self._provider.new_name(view), view, now, f": {decision.reason}")
            return
        name = self._provider.choose_node_to_remove(view, rules.min)
        self._cluster.leave(name)
        self._report(f"{name} is leaving: {decision.reason}")

    def _add(self, name: str, view: View, now: float, reason: str = " again: it has not joined yet") -> None:
        self._requested_at[name] = now
        self._provider.add(name, view)
        self._report(f"{name} was started{reason}")
