"""A fake cluster for the autoscaler, with each of its providers."""

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from random import Random
from types import SimpleNamespace
from typing import Any, cast

import pytest

from kvbus.autoscale.controller import Controller
from kvbus.autoscale.policy import Rules
from kvbus.autoscale.providers import Provider, command, local
from kvbus.autoscale.providers.command import CommandProvider
from kvbus.autoscale.providers.kubernetes import KubernetesProvider
from kvbus.autoscale.providers.local import LocalProvider
from kvbus.autoscale.view import Member, View
from kvbus.client import Unreachable
from kvbus.local.folder import ClusterFolder

TURN, JOINING, MOVING = 10, 60, 30
RULES = Rules(min=3, max=5, out_after=20, in_after=40, pause=30)


class Killed(BaseException):
    """Simulates the death of the controller's process."""


@dataclass
class Process:
    """A node, whose state goes through ``starting``, ``up``, ``leaving`` and ``gone``, or stays ``pending``."""

    name: str
    begun: int = 0
    state: str = "up"

    def is_running(self) -> bool:
        return self.state != "pending"


class FakeCluster:
    """A fake cluster whose nodes take time to join and leave.

    The controller may be killed just before or after each action.
    """

    def __init__(self, deaths: Random | None = None) -> None:
        self.now = 0
        self.traffic = 1.5
        self.joined = [Process(f"n-{number}") for number in range(3)]
        self.running = {process.name: process for process in self.joined}
        self.is_reachable = self.has_room = True
        self._moving_until = 0
        self._deaths = deaths

    @property
    def current(self) -> list[str]:
        return [process.name for process in self.joined if process.state != "gone"]

    def observe(self) -> View:
        if not self.is_reachable:
            raise Unreachable("nobody listens")
        members = [
            Member(name=each.name, is_leaving=each.state == "leaving", is_gone=each.state == "gone")
            for each in self.joined
        ]
        return View(
            members=tuple(members),
            moving=5 * (self.now < self._moving_until),
            replicas=3,
            load=self.traffic / len(self.current),
        )

    def leave(self, name: str) -> None:
        def begin() -> None:
            self.running[name].state = "leaving"
            self._moving_until = self.now + MOVING

        self.deed(begin)

    def start(self, name: str) -> None:
        self.running.setdefault(name, Process(name, self.now, "starting" if self.has_room else "pending"))

    def end(self, name: str) -> None:
        if name in self.running and self.running[name].state not in ("gone", "pending"):
            # pytest.fail raises an exception that no provider catches.
            pytest.fail(f"{name} was ended and is {self.running[name].state}")
        self.running.pop(name, None)

    def go_on(self) -> None:
        self.now += TURN
        for process in self.running.values():
            if process.state == "starting" and self.now >= process.begun + JOINING:
                process.state = "up"
                self.joined.append(process)
                self._moving_until = self.now + MOVING
            elif process.state == "leaving" and self.now >= self._moving_until:
                process.state = "gone"

    def deed(self, act: Callable[[], object]) -> None:
        fate = self._deaths.random() if self._deaths else 1.0
        if fate < 0.2:
            raise Killed
        act()
        if fate < 0.4:
            raise Killed


def by_command(cluster: FakeCluster, patch: pytest.MonkeyPatch) -> Callable[[], Provider]:
    acts = {"add": cluster.start, "remove": cluster.end}
    patch.setattr(command, "_run", lambda words, name, view: cluster.deed(partial(acts[words[1]], name)))
    return lambda: CommandProvider("true add", "true remove")


def by_kubernetes(cluster: FakeCluster, patch: pytest.MonkeyPatch) -> Callable[[], Provider]:
    spec, config_map = SimpleNamespace(replicas=3), SimpleNamespace(data={})

    def scale(name: str, namespace: str, patch: list[dict[str, Any]], _request_timeout: int) -> None:
        replicas = patch[-1]["value"]

        def take() -> None:
            for number in range(*sorted((replicas, spec.replicas))):
                (cluster.start if replicas > spec.replicas else cluster.end)(f"n-{number}")
            spec.replicas = replicas

        cluster.deed(take)

    def record(name: str, namespace: str, patch: list[dict[str, Any]], _request_timeout: int) -> None:
        cluster.deed(partial(setattr, config_map, "data", patch[-1]["value"]))

    apps = SimpleNamespace(
        read_namespaced_stateful_set_scale=lambda *_, **__: SimpleNamespace(spec=spec),
        patch_namespaced_stateful_set_scale=scale,
    )
    core = SimpleNamespace(read_namespaced_config_map=lambda *_, **__: config_map, patch_namespaced_config_map=record)
    return lambda: KubernetesProvider("n", "data", apps, core)


def by_folder(cluster: FakeCluster, patch: pytest.MonkeyPatch) -> Callable[[], Provider]:
    had = set(cluster.running)

    def begin(place: object, name: str) -> None:
        had.add(name)
        cluster.deed(partial(cluster.start, name))

    patch.setattr(local, "next_name", lambda place, names: f"n-{len(had)}")
    patch.setattr(local, "add_node_nowait", begin)
    patch.setattr(local, "start_stopped", lambda place, name: cluster.deed(partial(cluster.start, name)))
    patch.setattr(local, "remove_node", lambda place, name: cluster.deed(partial(cluster.end, name)))
    place = SimpleNamespace(nodes=lambda: list(cluster.running.values()), node=cluster.running.get)
    return lambda: LocalProvider(cast("ClusterFolder", place))


def controller(
    cluster: FakeCluster,
    provider: Provider,
    said: list[str] | None = None,
    *,
    is_dry: bool = False,
    rules: Rules = RULES,
) -> Controller:
    messages = list[str]() if said is None else said
    return Controller(rules, cluster, provider, clock=lambda: cluster.now, report=messages.append, is_dry=is_dry)


PROVIDERS = pytest.mark.parametrize("make", [by_command, by_kubernetes, by_folder])


def seen(*gone: int, count: int = 4) -> View:
    return View(members=tuple(Member(name=f"kvbus-{n}", is_gone=n in gone) for n in range(count)))
