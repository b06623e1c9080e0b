"""Mutants of change feeds, which the feed workload must detect."""

from kvbus.torture.plan import SWARM
from kvbus_modes.cp.raft import history
from kvbus_modes.cp.raft.history import Histories
from tests.mutants.planting import Mutant, edit_method, replace_function


def ignores_the_floor() -> None:
    """A node serves a cursor whose next records have been trimmed."""
    original = history._check_position
    replace_function(
        original, lambda group, marker, *rest, **named: original(group, marker._replace(floor=0), *rest, **named)
    )


def repeats_the_last_entry() -> None:
    """A page begins at the cursor's entry instead of after it."""
    edit_method(Histories, "_read_group", "self.records(key, index)", "self.records(key, index - 1)")


def omits_expiries() -> None:
    """Only an entry whose writes have all succeeded is recorded, so the removal of an expired record is not."""
    edit_method(Histories, "_changes", "or existed.get(key)", "or (existed.get(key) and index in outcomes)")


MUTANTS = [
    Mutant("feed-ignores-floor", "a feed skips trimmed changes", ignores_the_floor, by=("fed",), theme=SWARM),
    Mutant("feed-repeats-entry", "a feed delivers a change twice", repeats_the_last_entry, by=("fed",), theme=SWARM),
    Mutant("feed-omits-expiries", "a feed omits expiries", omits_expiries, by=("fed",), theme=SWARM),
]
