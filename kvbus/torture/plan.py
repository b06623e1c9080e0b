"""Plans. A plan describes one simulated run as plain data: the cluster, the workload and the fault schedule.

A plan can be generated from a seed, saved as JSON, reduced to a smaller failing plan, and replayed.
"""

import json
from collections.abc import Mapping
from dataclasses import asdict, dataclass, field, fields, replace
from itertools import cycle
from typing import Any, Literal, cast

from kvbus.config.data_centres import WITNESS, Sites
from kvbus.core.faults.partition_spec import parse_directions, parse_partition
from kvbus.core.keyspace import DEFAULT_KEYSPACE
from kvbus.core.quorum import LEVELS
from kvbus.errors import ConfigError

PLAN_FORMAT = 1
SWARM = "swarm"
"""The theme (named group of faults) in which each seed generates its own cluster, workloads and faults."""
OVERLOAD = "overload"
"""The theme in which steps take virtual time, and the clients offer more load than the cluster can serve."""
LIVENESS = "liveness"
"""The theme in which one member fails permanently, and the other members must keep serving."""
SWARM_THEMES = (SWARM, LIVENESS)
"""The themes in which each seed generates its own cluster, and whose plans may contain admin commands."""
PERMANENT_FAULTS = (
    "kill", "lose_power", "pause", "hang", "stall_disk", "slow_disk", "fill_disk", "corrupt_table", "isolated",
    "one_way", "partly_connected", "no_inbound", "no_outbound", "slow_link", "narrow_link",
)  # fmt: skip
RECURRING_FAULTS = (
    "flapping_link", "flapping_peer_link", "flapping_client_link", "packet_loss", "wrong_mtu", "crash_loop",
    "recurring_hang",
)  # fmt: skip
SUBTLE_FAULTS = ("mild_delay", "starved_cpu", "slow_client_link", "rare_outages")
REMEDIES = ("replace", "force_remove")
BOTH_MODES = "both"
"""The ``mode`` of a swarm plan whose cluster starts with one AP keyspace and one CP keyspace."""
WORKLOADS = (
    "deletes", "ttls", "sets", "registers", "counters", "watches", "touches", "bank", "typed", "direct_gets",
    "retry_writes", "hot_key", "feed", "indexes", "point_in_time", "tenant_restore", "plain_restore",
)  # fmt: skip
"""The workloads that a swarm plan may run in addition to puts and gets."""
_SWARM_FIELDS = (
    "spare_nodes", "layout", "workloads", "copysets", "small_logs", "tiny_levels", "racks", "sync", "mixed_timeouts",
    "new_clients",
)  # fmt: skip
_MIXED_TIMEOUTS_MS = (1000, 5000, 2000)
_SWARM_FAULTS = (
    "force_remove",
    "add_keyspace",
    "set_keyspace",
    "corrupt_table",
    "damage_manifest",
    "lose_log_tail",
    "roll_back",
    "boot_clone",
    "restore_cluster",
    "cancel_leave",
    "raise_replicas",
    "add_scratch",
    "drop_scratch",
    "fill_with_data",
    "backup",
    "wrong_clock",
    "switch",
    "edit_file",
)
ROLLBACK_PEERS = ("up", "lagging", "down", "isolated")
"""The states of the other members while a node is rolled back."""
SYNC_SETTINGS: tuple[Literal["batch", "interval", "none"], ...] = ("batch", "interval", "none")
SWITCH_STEPS = ("track", "load", "freeze", "confirm", "barrier", "commit")
SWITCH_EVENTS = ("none", "die", "stall", "kill", "isolate")
"""The events that disturb a switch of modes when its command reaches one of ``SWITCH_STEPS``."""
_MAY_BE_NEGATIVE = ("by_ms", "by_hours")
_MAX_VALUE = 1_000_000_000
_MAX_BATCH_KEYS = 16
_MIN_NODES_WITH_SITES = 3
_PARTITIONS = tuple(1 << bits for bits in range(13))

FAULT_FIELDS: Mapping[str, Mapping[str, type]] = {
    "partition": {"sides": str},
    "degrade_links": {
        "directions": str,
        "loss": float,
        "duplicate": float,
        "reorder": float,
        "delay": float,
        "jitter": float,
    },
    "hold_messages": {"directions": str},
    "firewall": {"directions": str},
    "limit_bandwidth": {"directions": str, "bytes_per_second": int},
    "heal": {},
    "kill": {"node": str},
    "lose_power": {"node": str},
    "crash_in_commit": {"node": str, "loses_power": bool},
    "stop": {"node": str},
    "start": {"node": str},
    "pause": {"node": str},
    "hang": {"node": str},
    "resume": {"node": str},
    "set_clock_rate": {"node": str, "rate": float},
    "jump_clock": {"node": str, "by_ms": int},
    "wrong_clock": {"node": str, "by_hours": int},
    "fill_disk": {"node": str},
    "repair_disk": {"node": str},
    "replace_disk": {"node": str},
    "copy_disk": {"node": str},
    "restore_disk": {"node": str},
    "fail_fsync": {"node": str},
    "slow_disk": {"node": str, "seconds": float},
    "stall_disk": {"node": str},
    "flush": {"node": str},
    "compact": {"node": str},
    "kill_worker": {"node": str},
    "set_weight": {"node": str, "weight": float, "via": str},
    "leave": {"node": str, "via": str},
    "join": {"node": str, "via": str},
    "force_remove": {"node": str, "via": str},
    "add_keyspace": {"keyspace": str, "mode": str, "via": str},
    "set_keyspace": {"keyspace": str, "r": str, "w": str, "via": str},
    "cancel_leave": {"node": str, "via": str},
    "raise_replicas": {"by": int, "via": str},
    "add_scratch": {"mode": str, "via": str},
    "drop_scratch": {"via": str},
    "fill_with_data": {"mode": str, "bytes": int, "node": str},
    "corrupt_table": {"node": str, "position": float},
    "damage_manifest": {"node": str, "bytes": int, "truncates": bool},
    "edit_file": {"node": str, "omits_stored": bool},
    "backup": {},
    "switch": {"step": str, "event": str, "node": str},
    "lose_log_tail": {"node": str, "bytes": int},
    "set_value_size": {"bytes": int},
    "roll_back": {"node": str, "stopped": bool, "starts": int, "log_only": bool, "peers": str, "age": float},
    "boot_clone": {"node": str, "seconds": float, "stopped": bool},
    "restore_cluster": {"apart": float, "late": float, "adopts": bool},
    "fail_permanently": {"node": str, "how": str, "remedy": str},
}
"""The fault kinds and their parameters, apart from the time. Source: PLANS.md."""
REMOVALS = ("leave", "cancel_leave", "force_remove")
"""The fault kinds whose ``node`` may be a comma-separated list."""
ALIASES: Mapping[str, str] = {
    # Themes
    "lines": "lossy network",
    "disks and cuts": "disks and partitions",
    "blackouts": "power failures",
    "workers": "compactions",
    "swizzle": "staggered restarts",
    "storm": "mixed",
    "moves": "rebalancing",
    "moves and crashes": "rebalancing and crashes",
    "moves and cuts": "rebalancing and partitions",
    "moves and lost disks": "rebalancing and lost disks",
    "moves and disks": "rebalancing and disks",
    "sites": "dc outages",
    "sites and crashes": "dc outages and crashes",
    "lost disk": "lost disks and crashes",
    # Fault kinds
    "rule": "degrade_links",
    "clog": "hold_messages",
    "fall_in_commit": "crash_in_commit",
    "run_clock": "set_clock_rate",
    "break_disk": "fail_fsync",
    "empty_disk": "repair_disk",
    "weigh": "set_weight",
    # Fault parameters
    "ways": "directions",
    "overtake": "reorder",
}
"""The aliases that saved plans and ``--theme`` may contain."""


@dataclass(frozen=True, slots=True)
class Fault:
    """One scheduled fault: its time in seconds from the start of the workload, its kind and its parameters."""

    at: float
    kind: str
    params: Mapping[str, object] = field(default_factory=dict[str, object])

    def as_map(self) -> dict[str, object]:
        """Return the fault in the form that it has in a plan's JSON."""
        return {"at": self.at, "kind": self.kind, **self.params}


@dataclass(frozen=True, kw_only=True, slots=True)
class Plan:
    """The description of one run.

    The workload lasts ``seconds``. It has one client per node, and each client issues about ``rate`` operations per
    second. ``keys`` is the number of keys that the clients share. ``theme`` names the group of faults, such as
    ``crashes``, from which ``faults`` was generated.

    ``raft_groups`` is the number of Raft groups in mode ``cp``. If ``sites`` is true, the nodes are in two data
    centres. With ``sites`` in mode ``cp``, the last node is a witness in a third data centre.

    In an overload plan, ``rate`` applies to the light clients, and ``keys`` is the batch size of the heavy clients.

    A swarm plan has nine more fields. ``spare_nodes`` is the number of nodes that may join later. ``layout`` lists the
    data centres, such as ``"east=2,west=2,north=witness"``. ``workloads`` is a subset of :data:`WORKLOADS`.
    ``copysets`` selects the placement with few replica sets. ``small_logs`` makes lagging members catch up from the
    Raft archive. ``racks`` is the number of racks that the initial members are in, or 0 if all nodes share one.
    ``sync`` is the durability setting. ``tiny_levels`` makes a few kilobytes reach every kind of compaction.
    ``mixed_timeouts`` gives the nodes different failure timeouts.

    In a liveness plan, ``new_clients`` opens a client for each of some puts.
    """

    seed: int
    mode: str = "ap"
    nodes: int = 5
    replicas: int = 3
    partitions: int = 4
    raft_groups: int = 2
    seconds: float = 20.0
    rate: float = 20.0
    keys: int = 8
    theme: str = "calm"
    sites: bool = False
    faults: tuple[Fault, ...] = ()
    spare_nodes: int = 0
    layout: str = ""
    workloads: tuple[str, ...] = ()
    copysets: bool = False
    small_logs: bool = False
    tiny_levels: bool = False
    racks: int = 0
    sync: Literal["batch", "interval", "none"] = "batch"
    mixed_timeouts: bool = False
    new_clients: bool = False

    def names(self) -> list[str]:
        """Return the names of the initial members, followed by the names of the nodes that may join later."""
        return [f"n{number + 1}" for number in range(self.nodes + self.spare_nodes)]

    def keyspaces(self) -> dict[str, str]:
        """Return the mode of each keyspace that the cluster starts with."""
        return {DEFAULT_KEYSPACE: "ap", "ledger": "cp"} if self.mode == BOTH_MODES else {DEFAULT_KEYSPACE: self.mode}

    @property
    def duplicates_messages(self) -> bool:
        """True if the plan duplicates messages, so that one put can create two versions. Real links never do that."""
        return any(fault.params.get("duplicate") for fault in self.faults)

    def has_fault(self, *kinds: str) -> bool:
        """Return whether the plan has a fault of one of ``kinds``."""
        return any(fault.kind in kinds for fault in self.faults)

    def site_layout(self) -> Sites | None:
        """Return the layout of the nodes in data centres, or None if the plan has no layout."""
        if self.layout:
            return Sites.read(self.layout)
        return two_sites(self.nodes, self.mode) if self.sites else None

    def rack_layout(self) -> dict[str, str]:
        """Return the rack of each node. The initial members fill the racks in turn, and the others share a new rack."""
        names = self.names() if self.racks else []
        return {name: f"r{(at % self.racks if at < self.nodes else self.racks) + 1}" for at, name in enumerate(names)}

    def failure_timeouts_ms(self) -> dict[str, int]:
        """Return the ``failure_timeout_ms`` of each node, or nothing if all nodes have the default."""
        return dict(zip(self.names(), cycle(_MIXED_TIMEOUTS_MS), strict=False)) if self.mixed_timeouts else {}

    def to_json(self) -> str:
        omitted = ("faults",) if self.theme in SWARM_THEMES else ("faults", *_SWARM_FIELDS)
        plain = {name: value for name, value in asdict(self).items() if name not in omitted}
        plain["faults"] = [fault.as_map() for fault in self.faults]
        return json.dumps({"kvbus_plan": PLAN_FORMAT, **plain}, indent=1)


def two_sites(nodes: int, mode: str) -> Sites:
    """Distribute the nodes over two data centres. In mode ``cp``, one node is a witness in a third data centre."""
    witnesses = {"north": WITNESS} if mode == "cp" else {}
    holders = nodes - len(witnesses)
    return Sites.of({"east": holders // 2, "west": holders - holders // 2, **witnesses})


def canonical(name: str) -> str:
    """Return the name that an alias stands for. Any other name is returned unchanged."""
    return ALIASES.get(name, name)


def read_plan(text: str) -> Plan:
    """Parse a plan from JSON.

    Raises:
        ConfigError: The text is not a valid plan. The message gives the cause.
    """
    try:
        document: object = json.loads(text)
    except (ValueError, RecursionError) as error:
        raise ConfigError(f"a plan must be valid JSON: {error}") from error
    if not isinstance(document, dict) or cast("dict[str, object]", document).get("kvbus_plan") != PLAN_FORMAT:
        raise ConfigError(
            f'a plan must be a JSON object with "kvbus_plan": {PLAN_FORMAT}; kvbus torture --save writes one'
        )
    raw_fields = cast("dict[str, object]", document)
    known = {each.name: each for each in fields(Plan)}
    values: dict[str, object] = {}
    for name, value in raw_fields.items():
        if name == "kvbus_plan":
            continue
        if name not in known:
            raise ConfigError(f"unknown plan field {name!r}; valid fields: {', '.join(known)}")
        if name in ("faults", "workloads"):
            values[name] = _faults(value) if name == "faults" else _workloads(value)
        else:
            values[name] = _checked(name, value, type(_default(name)))
    if "seed" not in values:
        raise ConfigError('a plan needs a "seed"')
    plan = replace(_DEFAULTS, **cast("dict[str, Any]", values))
    plan = replace(plan, theme=canonical(plan.theme))
    _validate(plan)
    return plan


def _validate(plan: Plan) -> None:
    """Raise ``ConfigError`` unless the plan's sizes and the nodes, sides and probabilities of its faults are valid."""
    _check_swarm(plan)
    # In a swarm plan, the replication factor may exceed the initial number of nodes, because nodes can join later.
    max_replicas = 100 if plan.theme == SWARM else plan.nodes
    if not (1 <= plan.nodes <= 100 and 1 <= plan.replicas <= max_replicas and plan.keys and plan.rate and plan.seconds):
        raise ConfigError(
            f'"nodes" must be from 1 to 100 (it is {plan.nodes}); '
            f'"replicas" must be from 1 to {max_replicas} (it is {plan.replicas}); '
            f'"keys", "rate" and "seconds" must be above 0 (they are {plan.keys}, {plan.rate:g} and {plan.seconds:g})'
        )
    if plan.theme == OVERLOAD and plan.keys > _MAX_BATCH_KEYS:
        raise ConfigError(f'"keys" must be at most {_MAX_BATCH_KEYS} in an overload plan, not {plan.keys}')
    if plan.sync not in SYNC_SETTINGS:
        raise ConfigError(f"sync must be one of {', '.join(SYNC_SETTINGS)}, not {plan.sync!r}")
    if plan.partitions not in _PARTITIONS:
        raise ConfigError(f"partitions is {plan.partitions}; it should be a power of two up to {_PARTITIONS[-1]}")
    if plan.raft_groups not in _PARTITIONS:
        raise ConfigError(f"raft_groups is {plan.raft_groups}; it should be a power of two up to partitions")
    if plan.sites and plan.nodes < _MIN_NODES_WITH_SITES:
        raise ConfigError(f"a plan with sites must have at least {_MIN_NODES_WITH_SITES} nodes, not {plan.nodes}")
    names = plan.names()
    for number, fault in enumerate(plan.faults):
        location, params = f"faults[{number}] ({fault.kind})", fault.params
        if fault.at > plan.seconds:
            raise ConfigError(
                f"{location}: the fault is at {fault.at:g} s, after the workload ends at {plan.seconds:g} s"
            )
        try:
            if "sides" in params:
                parse_partition(str(params["sides"]), names)
            if "directions" in params:
                parse_directions(str(params["directions"]), names)
        except ConfigError as error:
            raise ConfigError(f"{location}: {error}") from None
        for name in ("node", "via"):
            value = str(params.get(name, names[0]))
            if not set(value.split(",") if name == "node" and fault.kind in REMOVALS else [value]) <= set(names):
                raise ConfigError(f"{location}: no node {params[name]!r}; there are: {', '.join(names)}")
        choices = {"mode": ("ap", "cp"), "r": LEVELS, "w": LEVELS, "step": SWITCH_STEPS, "event": SWITCH_EVENTS}
        choices |= {
            "how": PERMANENT_FAULTS + RECURRING_FAULTS + SUBTLE_FAULTS,
            "remedy": REMEDIES,
            "peers": ROLLBACK_PEERS,
        }
        for name, known in choices.items():
            if name in params and params[name] not in known:
                raise ConfigError(f"{location}: {name} must be one of {', '.join(known)}, not {params[name]!r}")
        if not 0.0 <= cast("float", params.get("position", 0.0)) <= 1.0:
            raise ConfigError(f"{location}: position must be a fraction from 0 to 1, not {params['position']}")
        for name in ("loss", "duplicate", "reorder"):
            if not 0.0 <= cast("float", params.get(name, 0.0)) <= 1.0:
                raise ConfigError(f"{location}: {name} must be a probability from 0 to 1, not {params[name]}")
        if params.get("bytes_per_second") == 0:
            raise ConfigError(f"{location}: bytes_per_second must be above 0; use hold_messages to stop a link")
        if not 0.01 <= cast("float", params.get("rate", 1.0)) <= 100.0:
            raise ConfigError(f"{location}: a clock's rate must be from 0.01 to 100, not {params['rate']}")


def _check_swarm(plan: Plan) -> None:
    """Raise ``ConfigError`` if a part that needs the swarm or liveness theme is invalid or has another theme."""
    failures = sum(fault.kind == "fail_permanently" for fault in plan.faults)
    if failures != (plan.theme == LIVENESS):
        raise ConfigError(f'a plan must have one fail_permanently if its theme is "{LIVENESS}", and none otherwise')
    if not failures and plan.has_fault("set_value_size"):
        raise ConfigError(f'set_value_size needs "theme": "{LIVENESS}"')
    if failures and (plan.nodes < _MIN_NODES_WITH_SITES or plan.has_fault("fill_with_data")):
        raise ConfigError(f"a liveness plan needs at least {_MIN_NODES_WITH_SITES} nodes and cannot use fill_with_data")
    if plan.theme not in SWARM_THEMES:
        used = [name for name in _SWARM_FIELDS if getattr(plan, name) != _default(name)]
        used += [fault.kind for fault in plan.faults if fault.kind in _SWARM_FAULTS]
        used += ["via" for fault in plan.faults if "via" in fault.params]
        if used:
            raise ConfigError(f'{used[0]} needs "theme": "{SWARM}"')
    elif plan.mode not in ("ap", "cp", BOTH_MODES):
        raise ConfigError(f"the mode of a swarm plan must be ap, cp or {BOTH_MODES}, not {plan.mode!r}")
    elif plan.spare_nodes > 100:
        raise ConfigError(f"spare_nodes must be at most 100, not {plan.spare_nodes}")
    elif plan.layout and len(Sites.read(plan.layout).dcs) != plan.nodes:
        raise ConfigError(f"the layout {plan.layout!r} does not have {plan.nodes} nodes; correct layout or nodes")


def _workloads(value: object) -> tuple[str, ...]:
    if not isinstance(value, list) or any(name not in WORKLOADS for name in cast("list[object]", value)):
        raise ConfigError(f'"workloads" must be an array with any of {", ".join(WORKLOADS)}')
    return tuple(cast("list[str]", value))


def _default(name: str) -> object:
    return getattr(_DEFAULTS, name)


def _faults(value: object) -> tuple[Fault, ...]:
    if not isinstance(value, list):
        raise ConfigError('"faults" must be an array of objects with "at" and "kind"')
    return tuple(_fault(number, entry) for number, entry in enumerate(cast("list[object]", value)))


def _fault(number: int, entry: object) -> Fault:
    location = f"faults[{number}]"
    if not isinstance(entry, dict):
        raise ConfigError(f"{location} is not an object")
    raw_params = dict(cast("dict[str, object]", entry))
    at = _checked(f"{location}.at", raw_params.pop("at", None), float)
    if "kind" not in raw_params:
        raise ConfigError(f'{location}: a fault needs a "kind"; valid kinds: {", ".join(FAULT_FIELDS)}')
    kind = canonical(str(raw_params.pop("kind")))
    if kind not in FAULT_FIELDS:
        raise ConfigError(f"{location}: unknown fault kind {kind!r}; valid kinds: {', '.join(FAULT_FIELDS)}")
    types, params = FAULT_FIELDS[kind], dict[str, object]()
    for given, value in raw_params.items():
        name = canonical(given)
        if name not in types:
            raise ConfigError(f"{location}: {kind} has no parameter {given!r}; it takes {', '.join(types) or 'none'}")
        if name in params:
            raise ConfigError(f"{location}: {name!r} and its alias are the same parameter; remove one of them")
        params[name] = _checked(f"{location}.{given}", value, types[name])
    for name in types:
        is_optional = name in ("via", "age") or (kind, name) == ("fill_with_data", "node")
        if name not in params and not is_optional and (kind != "degrade_links" or name == "directions"):
            raise ConfigError(f"{location}: {kind} needs the parameter {name!r}")
    return Fault(cast("float", at), kind, params)


def _checked(name: str, value: object, value_type: type) -> object:
    """Validate the type and range of ``value`` and return it. An integer is accepted as a float."""
    if value_type is float and type(value) is int:
        value = float(value)
    if type(value) is not value_type:
        raise ConfigError(f"{name} is {value!r}; it should be a {value_type.__name__}")
    minimum = -_MAX_VALUE if name.endswith(_MAY_BE_NEGATIVE) else 0
    if name != "seed" and isinstance(value, int | float) and not minimum <= value <= _MAX_VALUE:
        raise ConfigError(f"{name} is {value!r}; it should be from {minimum} to {_MAX_VALUE}")
    return value


_DEFAULTS = Plan(seed=0)
