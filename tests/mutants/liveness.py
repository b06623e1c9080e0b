"""Mutants that stop serving while one member stays faulty. The liveness theme or a test detects each."""

from kvbus.client.machine.node_selection import NodeLinks
from kvbus.cluster.growth import keeps_quorums
from kvbus.consensus.group import Group
from kvbus.core.health.hang_detector import HangDetector
from kvbus.core.health.probation import Probation, capped
from kvbus.core.health.round_trips import RoundTrips
from kvbus.identity.readiness import Readiness
from kvbus.torture.plan import LIVENESS
from tests.mutants.planting import Mutant, replace_function, replace_method


def trusts_open_connections() -> None:
    """A link stays up for as long as its connection is open."""
    replace_method(HangDetector, "step", lambda detector, tick, out: tick)


def uses_faulty_nodes() -> None:
    """A client keeps choosing a node that is hung or isolated."""
    replace_method(NodeLinks, "avoid_exactly", lambda links, addresses, reason: None)


def forgets_failures() -> None:
    """Nodes and clients return to a member as soon as it reconnects."""
    replace_method(Probation, "record_failure", lambda probation, now: None)


def grows_any_quorum() -> None:
    """A partition gains a replica even if the working members cannot form the larger quorum."""
    replace_function(keeps_quorums, lambda *arguments, **options: True)


def starts_as_learner() -> None:
    """The replicas of the first CP keyspace start as learners, so their first election needs all of them."""
    replace_method(Readiness, "record_document", lambda *arguments: None)


def ignores_neighbours() -> None:
    """A member is slow only if it takes more than half a second."""
    replace_method(RoundTrips, "lags", lambda *arguments: False)


def keeps_any_leader() -> None:
    """Followers never depose a leader that they avoid."""
    replace_method(Group, "_wants_other_leader", lambda group: False)


def avoids_any_number() -> None:
    """Past faults count against all nodes that have them."""
    replace_function(capped, lambda suspects, node_count: list(suspects))


_HEALTH = "tests/sim/cluster/test_member_health.py::"
MUTANTS = [
    Mutant(
        "absolute-slowness",
        "a mild delay goes unnoticed",
        ignores_neighbours,
        test=f"{_HEALTH}test_member_with_a_mild_delay_is_named_and_loses_its_requests_and_groups",
    ),
    Mutant(
        "no-deposal",
        "a slow leader keeps its groups",
        keeps_any_leader,
        test=f"{_HEALTH}test_member_that_runs_for_100_ms_of_each_second_is_avoided",
    ),
    Mutant(
        "uncapped-avoidance",
        "clients crowd on one node",
        avoids_any_number,
        test=f"{_HEALTH}test_clients_do_not_crowd_on_the_only_node_that_has_not_failed",
    ),
    Mutant("hung-link-stays-up", "requests go to a hung node", trusts_open_connections, ("clients",), theme=LIVENESS),
    Mutant("faulty-node-chosen", "clients stay on a faulty node", uses_faulty_nodes, ("clients",), theme=LIVENESS),
    Mutant(
        "no-probation",
        "clients return to a member that flaps",
        forgets_failures,
        test="tests/scripts/test_scripts.py::test_script_gives_its_recorded_output[client/probation.txt]",
    ),
    Mutant(
        "quorum-outgrows",
        "a quorum needs a failed member",
        grows_any_quorum,
        test="tests/unit/cluster/test_growth.py::test_replica_is_added_only_if_the_working_owners_form_the_larger_quorum",
    ),
    Mutant(
        "new-replica-learns",
        "a new CP keyspace needs all members",
        starts_as_learner,
        test="tests/sim/keyspaces/test_first_cp_keyspace.py::test_first_cp_keyspace_survives_an_immediate_failure",
    ),
]
