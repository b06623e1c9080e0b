"""How the local replica applies records from its peers."""

import pytest

from kvbus.core.tick import Effects
from kvbus_modes.ap.frames import NO_DIGEST, write_payload
from kvbus_modes.ap.versions.record import spans
from tests.sim.support.copies import version
from tests.unit.ap.memory_replica import HEADS, new_replica, write


@pytest.mark.parametrize("at", [0, 50, 99])
def test_existing_key_among_many_new_keys_is_merged(at: int) -> None:
    replica = new_replica()
    keys = [HEADS[0] + b"%03d" % number for number in range(100)]
    write(replica, [keys[at]], [version(b"own", server=1)])
    records = [version(b"theirs", server=2)] * len(keys)
    replica.merge_in(keys, records, write_payload(keys, records), NO_DIGEST, Effects())
    stored = replica.multi_get(keys)
    assert [len(spans(record or b"")) for record in stored] == [2 if key == keys[at] else 1 for key in keys]
