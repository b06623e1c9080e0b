"""Generates the plan of a liveness run from a seed: the cluster, an operation and the fault that interrupts it."""

from collections.abc import Mapping
from dataclasses import replace
from random import Random

from kvbus.torture.nemesis import rounded
from kvbus.torture.plan import (
    BOTH_MODES,
    LIVENESS,
    PERMANENT_FAULTS,
    RECURRING_FAULTS,
    REMEDIES,
    SUBTLE_FAULTS,
    SWITCH_STEPS,
    Fault,
    Plan,
)
from kvbus.torture.swarm.draw import SwarmNemesis

GRACE_SECONDS = 5.0
"""The time after a plan's last fault in which requests may fail."""
_RECURRING_GRACE_SECONDS = 15.0
"""The same time for a fault that comes and goes, which must strike once before it can be remembered."""
_CHECKED_SHARE, _RECURRING_CHECKED_SHARE, _RARE_CHECKED_SHARE = 0.4, 1.0, 1.25
"""The share of a campaign's ``seconds`` for which the requests are checked. It includes a further outage if the
fault recurs."""
_SUBTLE_SHARE = 0.2
_SETUP_AT, _OPERATION_AT = 2.5, 5.0
_RESTART_SECONDS = 6.0
_CLUSTERS = (
    (3, 3, ""), (3, 3, ""), (3, 3, ""), (4, 3, ""), (4, 3, ""), (5, 3, ""), (6, 3, ""), (5, 5, ""),
    (5, 4, "east=2,west=2,north=witness"), (3, 2, "east=1,west=1,north=witness"), (3, 3, "east=1,west=1,south=1"),
)  # fmt: skip
"""The number of nodes, the replication factor and the layout."""
_MOMENTS = (
    "steady", "other_faults", "other_faults", "creation", "add_keyspace", "set_keyspace", "drop_scratch", "join",
    "leave", "cancel_leave", "force_remove", "set_weight", "raise_replicas", "switch", "backup", "start",
    "replace_disk",
)  # fmt: skip
"""What happens when the member fails. Most names are those of a fault, and ``start`` ends another member's outage."""
_OTHER_FAULTS = ("partitions", "crashes", "hangs", "disks", "power_failures", "joins", "weights", "new_keyspaces")


def draw_liveness_plan(seed: int, seconds: float = 20.0) -> Plan:
    """Return the liveness plan that belongs to ``seed``. Its times count from the first start of the nodes."""
    rng = Random(f"liveness {seed}")
    moment = rng.choice(_MOMENTS)
    # Only five replicas tolerate the loss of two members.
    nodes, replicas, layout = (5, 5, "") if moment == "force_remove" else rng.choice(_CLUSTERS)
    modes = {"add_keyspace": ("ap",), "switch": ("ap", "cp"), "raise_replicas": ("ap", BOTH_MODES)}
    plan = Plan(
        seed=seed, theme=LIVENESS, mode=rng.choice(modes.get(moment, (BOTH_MODES,))), nodes=nodes, replicas=replicas,
        layout=layout, spare_nodes=1, raft_groups=4, seconds=2 * _OPERATION_AT, rate=16.0, small_logs=moment == "start",
    )  # fmt: skip
    *members, spare = plan.names()
    victim = spare if moment == "join" and rng.random() < 0.3 else rng.choice(members)
    # The member fails before the operation, within its first messages, or while its effects spread.
    at = _OPERATION_AT + rng.random() * rng.choice((-1.0, 0.3, 1.5, 3.0, 3.0))
    faults = _operation(rng, plan, moment, victim)
    if moment == "creation":
        at = rng.uniform(0.0, _SETUP_AT)
    elif moment == "other_faults":
        nemesis, at = SwarmNemesis(rng, plan), at + 2.0
        faults += [each for name in rng.sample(_OTHER_FAULTS, 3) for each in getattr(nemesis, name)() if each.at < at]
    if at > _SETUP_AT and rng.random() < 0.75:
        # Most clusters have made their first change, which may need all members.
        faults.append(Fault(_SETUP_AT, "set_weight", {"node": members[0], "weight": 1.01}))
    failure = {"node": victim, "how": rng.choice(PERMANENT_FAULTS), "remedy": rng.choice(REMEDIES)}
    # A generator of their own leaves the rest of a seed's plan independent of the following choices.
    variant, others = Random(f"liveness variant {seed}"), [name for name in members if name != victim]
    if is_recurring := variant.random() < 0.3:
        failure["how"] = variant.choice(RECURRING_FAULTS)
    if (subtle := Random(f"liveness subtle plan {seed}")).random() < _SUBTLE_SHARE:
        failure["how"], is_recurring = subtle.choice(SUBTLE_FAULTS), False
    if is_rare := failure["how"] == "rare_outages":
        # The grace period must include an outage, so no other fault may follow the first one.
        at = max([at, *(each.at for each in faults)])
    if failure["how"] == "wrong_mtu" or (variant.random() < 0.3 and failure["how"] != "narrow_link"):
        faults.append(Fault(0.0, "set_value_size", {"bytes": variant.choice((2000, 6000))}))
    faults.append(Fault(rounded(at), "fail_permanently", failure))
    if rng.random() < 0.15 and not is_rare:
        at = rounded(max(each.at for each in faults) + 2.0)
        for name in rng.sample(others, rng.choice((1, len(others)))):
            faults += [Fault(at, "lose_power", {"node": name}), Fault(at, "start", {"node": name})]
    elif variant.random() < 0.2 and not is_rare:
        at, restarted = rounded(max(each.at for each in faults) + GRACE_SECONDS), {"node": variant.choice(others)}
        faults += [Fault(at, "stop", restarted), Fault(rounded(at + _RESTART_SECONDS), "start", restarted)]
    plan = replace(plan, faults=tuple(sorted(faults, key=lambda fault: fault.at)))
    share = _RARE_CHECKED_SHARE if is_rare else _RECURRING_CHECKED_SHARE if is_recurring else _CHECKED_SHARE
    # No member can report a flapping link to the clients, so only a client that has seen an outage can avoid it.
    new_clients = failure["how"] != "flapping_client_link"
    return replace(plan, seconds=rounded(checks_begin_at(plan) + seconds * share), new_clients=new_clients)


def checks_begin_at(plan: Plan) -> float:
    """Return the time from which the requests of a plan must succeed."""
    is_recurring = any(fault.params.get("how") in (*RECURRING_FAULTS, "rare_outages") for fault in plan.faults)
    return max([0.0, *(fault.at for fault in plan.faults)]) + (
        _RECURRING_GRACE_SECONDS if is_recurring else GRACE_SECONDS
    )


def _operation(rng: Random, plan: Plan, kind: str, victim: str) -> list[Fault]:
    """Return the fault of the given kind, if there is one, and the fault that prepares it."""
    holders = plan.names()[: plan.nodes - ("witness" in plan.layout)]
    anyone, other = {"node": rng.choice(holders)}, {"node": rng.choice([name for name in holders if name != victim])}
    params: dict[str, Mapping[str, object]] = {
        "add_keyspace": {"keyspace": "ledger", "mode": "cp"},
        "set_keyspace": {"keyspace": "default", "r": "quorum", "w": "quorum"},
        "join": {"node": plan.names()[-1]},
        "set_weight": {**anyone, "weight": rng.choice((0.2, 5.0))},
        "raise_replicas": {"by": rng.choice((1, 2))},
        "switch": {"step": rng.choice(SWITCH_STEPS), "event": "none", "node": victim},
        "drop_scratch": {}, "backup": {}, "leave": anyone, "cancel_leave": anyone,
        "force_remove": other, "start": other, "replace_disk": other,
    }  # fmt: skip
    preparations = {
        "drop_scratch": [Fault(_SETUP_AT, "add_scratch", {"mode": rng.choice(("ap", "cp"))})],
        "cancel_leave": [Fault(_OPERATION_AT - rng.choice((0.25, 1.0)), "leave", anyone)],
        "start": [Fault(_SETUP_AT, "kill", other)],
    }
    return [*preparations.get(kind, ()), Fault(_OPERATION_AT, kind, params[kind])] if kind in params else []
