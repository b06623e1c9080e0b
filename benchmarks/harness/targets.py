"""The benchmark scenarios, and the performance targets for the ratios between them."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Literal

from benchmarks.harness.measurement import Op, Scenario, SystemName, Way

_OUTSTANDING = (1, 64, 512)
_OPS: tuple[Op, ...] = ("put", "get")
_CP_WORKLOADS: tuple[tuple[Op, int], ...] = (("put", 64), ("put", 512), ("get", 64))


@dataclass(frozen=True, kw_only=True, slots=True)
class Bounds:
    """The required value (``floor``) and the desired value (``goal``) of a ratio.

    The ratio compares either throughputs, where higher is better, or latencies in µs, where lower is better.
    """

    name: str
    floor: float
    goal: float
    figure: str

    @property
    def lower_is_better(self) -> bool:
        """Whether the floor and the goal are upper bounds."""
        return self.figure.endswith("_us")

    def passes(self, ratio: float, bound: float) -> bool:
        """Return whether ``ratio`` meets ``bound``."""
        return ratio <= bound if self.lower_is_better else ratio >= bound


@dataclass(frozen=True, kw_only=True, slots=True)
class Target(Bounds):
    """A performance target for ``figure`` in the scenario ``ours``, divided by ``figure`` in ``theirs``.

    Without ``theirs``, the target is absolute, and the figure is divided by 1,000.
    """

    ours: Scenario
    theirs: Scenario | None
    figure: Literal["ops_per_second", "p50_us"] = "ops_per_second"


def _kvbus(op: Op, outstanding: int, way: Way = "packed") -> Scenario:
    return Scenario("kvbus", op, outstanding, way)


def _etcd(op: Op, outstanding: int) -> Scenario:
    return Scenario("etcd", op, outstanding)


def _kvbus_cp(op: Op, outstanding: int, way: Way = "packed") -> Scenario:
    return Scenario("kvbus CP", op, outstanding, way)


def _plain_socket_cp(op: Op, outstanding: int, *, floor: float, goal: float) -> Target:
    """Return the target that compares a CP keyspace, accessed through plain sockets, with etcd."""
    theirs: Op = "get" if op == "get" else "put"
    return Target(
        name=f"CP {op}, bare DEALERs / etcd {theirs}, {outstanding}",
        ours=_kvbus_cp(op, outstanding, "bare DEALERs"),
        theirs=_etcd(theirs, outstanding),
        floor=floor,
        goal=goal,
    )


_ECHO = Scenario("echo", "echo", 64)
_TAG_TARGETS = (
    Target(
        name="tags: txn / etcd txn, 64",
        ours=Scenario("kvbus tags", "txn", 64),
        theirs=_etcd("txn", 64),
        floor=1,
        goal=1.5,
    ),
    Target(
        name="tags: scan p50 / get p50, 1 (less is better)",
        ours=Scenario("kvbus tags", "scan", 1),
        theirs=Scenario("kvbus tags", "get", 1),
        floor=3,
        goal=2,
        figure="p50_us",
    ),
)
_GATEWAY_TARGETS = tuple(
    Target(
        name=f"gateway {mode}{command} / Python client {op}, 512",
        ours=scenario(op, 512, "gateway"),
        theirs=scenario(op, 512, "packed"),
        floor=0.5,
        goal=0.8,
    )
    for mode, scenario in (("", _kvbus), ("CP ", _kvbus_cp))
    for command, op in zip(("SET", "GET"), _OPS, strict=True)
)
_HOT_COUNTER = _kvbus("incr", 64)


def _one_in_flight(name: str, ours: Scenario, floor: float, goal: float, theirs: Scenario | None = None) -> Target:
    """Return a target for clients with one request each. The default baseline is etcd with as many clients."""
    return Target(
        name=f"one each: {name} / {'etcd' if theirs is None else 'unsecured'}, {ours.outstanding}",
        ours=ours,
        theirs=theirs or _etcd(ours.op, ours.outstanding),
        floor=floor,
        goal=goal,
    )


_ONE_IN_FLIGHT_TARGETS = (
    _one_in_flight("put", _kvbus("put", 64, "small clients"), 2, 3),
    _one_in_flight("CP put", _kvbus_cp("put", 64, "small clients"), 1.3, 2),
    _one_in_flight("get", _kvbus("get", 64, "small clients"), 1.5, 3),
    _one_in_flight("CP get", _kvbus_cp("get", 64, "small clients"), 2.5, 4),
    *(
        _one_in_flight(f"{mode}{op}, blocking client", scenario(op, 1, "blocking"), 0.7, 1)
        for op in _OPS
        for mode, scenario in (("", _kvbus), ("CP ", _kvbus_cp))
    ),
    *(
        _one_in_flight(
            f"secured {op}", Scenario("kvbus secured", op, 1, "blocking"), 0.7, 0.9, _kvbus(op, 1, "blocking")
        )
        for op in _OPS
    ),
    *(
        _one_in_flight(f"gateway {mode}SET", scenario("put", clients, "no pipelining"), floor, goal)
        for clients, floor, goal in ((1, 0.5, 1), (50, 1, 1.5))
        for mode, scenario in (("", _kvbus), ("CP ", _kvbus_cp))
    ),
    _one_in_flight("gateway --create SET", Scenario("kvbus --create", "put", 50, "no pipelining"), 1, 1.5),
)

TARGETS = (
    *_ONE_IN_FLIGHT_TARGETS,
    Target(name="put / etcd put, 64", ours=_kvbus("put", 64), theirs=_etcd("put", 64), floor=2.5, goal=4),
    Target(
        name="put / etcd put, 64, unpacked",
        ours=_kvbus("put", 64, "unpacked"),
        theirs=_etcd("put", 64),
        floor=2,
        goal=3,
    ),
    Target(name="put / etcd put, 512", ours=_kvbus("put", 512), theirs=_etcd("put", 512), floor=6, goal=12),
    Target(
        name="put, bare DEALERs / etcd put, 64",
        ours=_kvbus("put", 64, "bare DEALERs"),
        theirs=_etcd("put", 64),
        floor=1.5,
        goal=2,
    ),
    Target(
        name="mput, bare DEALERs / etcd put, 64",
        ours=_kvbus("mput", 64, "bare DEALERs"),
        theirs=_etcd("put", 64),
        floor=2.5,
        goal=4,
    ),
    Target(
        name="put, bare DEALERs / etcd put, 512",
        ours=_kvbus("put", 512, "bare DEALERs"),
        theirs=_etcd("put", 512),
        floor=4,
        goal=6,
    ),
    *(
        Target(
            name=f"put / put with ctx, {outstanding}",
            ours=_kvbus("put", outstanding),
            theirs=_kvbus("put", outstanding, "with ctx"),
            floor=0.9,
            goal=1,
        )
        for outstanding in (64, 512)
    ),
    Target(
        name="get / etcd get, 64",
        ours=_kvbus("get", 64),
        theirs=_etcd("get", 64),
        floor=3,
        goal=6,
    ),
    Target(
        name="put p50 / etcd put p50, 1 (less is better)",
        ours=_kvbus("put", 1),
        theirs=_etcd("put", 1),
        floor=1.2,
        goal=0.8,
        figure="p50_us",
    ),
    *(
        Target(
            name=f"CP {op} p50 / etcd {op} p50, 1 (less is better)",
            ours=_kvbus_cp(op, 1),
            theirs=_etcd(op, 1),
            floor=1.2,
            goal=0.8,
            figure="p50_us",
        )
        for op in _OPS
    ),
    *(
        Target(
            name=f"CP {op} / etcd {op}, {outstanding}",
            ours=_kvbus_cp(op, outstanding),
            theirs=_etcd(op, outstanding),
            floor=0.5,
            goal=1,
        )
        for op, outstanding in _CP_WORKLOADS
    ),
    _plain_socket_cp("put", 64, floor=0.7, goal=1.2),
    _plain_socket_cp("mput", 64, floor=1.5, goal=2.5),
    _plain_socket_cp("put", 512, floor=2.5, goal=5),
    _plain_socket_cp("get", 64, floor=2.5, goal=4),
    *_TAG_TARGETS,
    *_GATEWAY_TARGETS,
    Target(
        name="hot counter, 64 (thousands of increments per second)", ours=_HOT_COUNTER, theirs=None, floor=5, goal=10
    ),
    Target(name="put / ROUTER echo, 64", ours=_kvbus("put", 64), theirs=_ECHO, floor=0.15, goal=0.3),
    Target(name="get / ROUTER echo, 64", ours=_kvbus("get", 64), theirs=_ECHO, floor=0.4, goal=0.8),
    Target(
        name="put / Redis put, 64",
        ours=_kvbus("put", 64),
        theirs=Scenario("redis", "put", 64),
        floor=0.4,
        goal=0.8,
    ),
)


def scenarios() -> list[Scenario]:
    """Return all scenarios, ordered so that scenarios that are compared with each other are adjacent."""
    result = [each for target in _ONE_IN_FLIGHT_TARGETS for each in (target.theirs, target.ours) if each]
    systems: tuple[SystemName, ...] = ("etcd", "kvbus")
    for outstanding in _OUTSTANDING:
        for op in _OPS:
            result += [Scenario(system, op, outstanding) for system in systems]
            if outstanding in (1, 512) or (op, outstanding) in _CP_WORKLOADS:
                result.append(_kvbus_cp(op, outstanding))
            if outstanding > 1:
                result.append(_kvbus(op, outstanding, "unpacked"))
            if outstanding > 1 and op == "put":
                result += [_kvbus(op, outstanding, "with ctx"), _kvbus(op, outstanding, "bare DEALERs")]
                result.append(_kvbus("mput", outstanding, "bare DEALERs"))
                result += [_kvbus_cp(each, outstanding, "bare DEALERs") for each in ("put", "mput")]
            if (op, outstanding) == ("get", 64):
                result += [_kvbus(op, outstanding, "bare DEALERs"), _kvbus_cp(op, outstanding, "bare DEALERs")]
            if outstanding == 512:
                result += [_kvbus(op, outstanding, "gateway"), _kvbus_cp(op, outstanding, "gateway")]
            if outstanding == 64:
                result.append(Scenario("redis", op, outstanding))
            if op == "put":
                result.append(Scenario("echo", "echo", outstanding))
    result += [each for target in _TAG_TARGETS for each in (target.theirs, target.ours) if each]
    return list(dict.fromkeys([*result, _HOT_COUNTER]))
