"""The benchmark scenarios, and the performance targets for the ratios between them."""

from dataclasses import dataclass
from typing import Literal

from benchmarks.harness.measurement import Op, Scenario, Way

_OPS: tuple[Op, ...] = ("put", "get")
_BATCH_OPS: tuple[Op, ...] = ("put_many", "get_many")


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


def _against_etcd(name: str, ours: Scenario, floor: float, goal: float) -> Target:
    """Return a target for one client with many requests. The baseline is etcd with as many requests in flight."""
    theirs = _etcd(ours.op, ours.outstanding)
    return Target(name=f"{name} / etcd {ours.op}, {ours.outstanding}", ours=ours, theirs=theirs, floor=floor, goal=goal)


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
    Target(
        name="one each: put / Redis, 64",
        ours=_kvbus("put", 64, "small clients"),
        theirs=Scenario("redis", "put", 64),
        floor=0.4,
        goal=0.8,
    ),
    _against_etcd("put, bare DEALERs", _kvbus("put", 64, "bare DEALERs"), 1.5, 2),
    _against_etcd("CP put, bare DEALERs", _kvbus_cp("put", 64, "bare DEALERs"), 0.7, 1.2),
    *(
        _against_etcd(f"batches: {mode}{op}", scenario(op, 12), 1, 1.5)
        for op in _BATCH_OPS
        for mode, scenario in (("", _kvbus), ("CP ", _kvbus_cp))
    ),
    _against_etcd("put", _kvbus("put", 512), 6, 12),
    _against_etcd("CP put", _kvbus_cp("put", 512), 0.5, 1),
    _against_etcd("get", _kvbus("get", 512), 3, 6),
    _against_etcd("CP get", _kvbus_cp("get", 512), 0.5, 1),
    *_GATEWAY_TARGETS,
    *_TAG_TARGETS,
    Target(
        name="hot counter, 64 (thousands of increments per second)", ours=_HOT_COUNTER, theirs=None, floor=5, goal=10
    ),
)


def scenarios() -> list[Scenario]:
    """Return the scenarios of all targets, ordered so that those with the same workload are adjacent."""
    needed = dict.fromkeys(each for target in TARGETS for each in (target.theirs, target.ours) if each)
    return sorted(needed, key=lambda scenario: (scenario.op, scenario.outstanding))
