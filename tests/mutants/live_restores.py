"""Mutants of the fences of restores, which the workloads that restore beside applications must detect."""

from kvbus.backup.restore import Restore
from kvbus.core.topology.fences import RestoreFence, restore_write_error
from kvbus.torture.plan import SWARM
from kvbus.torture.swarm.live_restores import copies, tenants
from kvbus_modes.cp.requests.fenced_writes import fence_refusals
from tests.mutants.planting import Mutant, edit_method, replace_function, replace_method

CHECKERS = (tenants.CHECKER, copies.CHECKER)


def leader_ignores_fences() -> None:
    replace_function(fence_refusals, lambda request, topology, pending_records, time_ms: {})


def write_outlives_fence() -> None:
    """A command that has hung writes its keys after another one has finished or abandoned its restore."""
    replace_function(restore_write_error, lambda restore_id, fences, epoch: None)


def emptiness_is_checked_once() -> None:
    edit_method(Restore, "_run", "dict.fromkeys(needs_empty, ())", "{}")


def fence_holds_all_tenants() -> None:
    holds = RestoreFence.holds

    def holds_all(fence, key, partition):
        return holds(fence._replace(selection=fence.selection._replace(tag=b"")), key, partition)

    replace_method(RestoreFence, "holds", holds_all)


MUTANTS = [
    Mutant(name, what, plant, by=CHECKERS, theme=SWARM)
    for name, what, plant in [
        ("leader-ignores-fence", "a restore undoes an acknowledged write", leader_ignores_fences),
        ("write-outlives-fence", "a finished restore replaces a later write", write_outlives_fence),
        ("emptiness-checked-once", "a restore replaces a write from before its fence", emptiness_is_checked_once),
        ("fence-holds-all-tenants", "the restore of one tenant refuses another", fence_holds_all_tenants),
    ]
]
