"""The fast paths for records from peers must give the same result as the general path."""

from random import Random

import pytest

from kvbus_modes.ap.versions import siblings
from kvbus_modes.ap.versions.incoming import accept, all_valid, check
from kvbus_modes.ap.versions.overwrites import can_replace, overwrite
from kvbus_modes.ap.versions.record import decode_record
from kvbus_modes.ap.versions.siblings import EpochLease, coordinate, read
from tests.unit.ap.versions import CAP, copy_of

BLOCK = 1 << 20


def lease_of(server: int) -> EpochLease:
    return EpochLease(server, (server + 1) * BLOCK, (server + 2) * BLOCK - 1)


class History:
    """One key on three replicas. Puts use any coordinator and any context, and records are lost or delayed."""

    def __init__(self, seed: int) -> None:
        self.random = Random(seed)
        self.leases = [lease_of(server) for server in range(3)]
        self.copies: list[bytes | None] = [None, None, None]
        self.seen: list[bytes] = [b""]
        self.records: list[bytes] = []
        self.quick = 0
        self.usual = 0

    def step(self) -> None:
        """Coordinate one put, then deliver its record or an older one to another replica."""
        random = self.random
        at = random.randrange(3)
        here = self.copies[at]
        context = read(here, 0)[1] if here and random.random() < 0.7 else random.choice([*self.seen, None])
        value = None if random.random() < 0.1 else bytes(random.randrange(4))
        expiry_ms = 10 if value is not None and random.random() < 0.1 else None
        before, arguments = copy_of(self.leases[at]), (here, context, value, expiry_ms, len(self.records))
        records, tokens, others = overwrite([here], [context], [value], expiry_ms, len(self.records), before)
        record, token = coordinate(*arguments, self.leases[at], CAP)
        if not others:
            assert (records, tokens) == ([record], [token])
            self.usual += 1
        assert (record, token) == siblings._coordinate_any(*arguments, before, CAP)
        if here is not None:
            # A replica that holds the same old record uses the new one as the merge result without checking it.
            assert siblings._merge_any(record, here) == record
        assert before.next_epoch == self.leases[at].next_epoch
        self.copies[at] = record
        self.seen.append(token)
        self.records.append(record)
        for other in range(3):
            if other != at and random.random() < 0.7:
                self.take(other, record if random.random() < 0.8 else random.choice(self.records))
        if random.random() < 0.05:
            self.leases[at].end()

    def take(self, at: int, record: bytes) -> None:
        """Apply a record through both the fast path and the general path."""
        present = self.copies[at]
        accepted = accept(record, present)
        if present is not None:
            assert accepted == siblings._merge_any(record, present)
        self.quick += accepted is record
        self.copies[at] = accepted


@pytest.mark.parametrize("seed", range(40))
def test_fast_paths_match_the_general_path(seed: int) -> None:
    history = History(seed)
    for _ in range(60):
        history.step()
    assert history.quick
    assert history.usual


def test_alternating_coordinators_keep_a_plain_version_vector() -> None:
    leases = [lease_of(server) for server in range(3)]
    record, context = coordinate(None, None, b"0", None, 0, leases[0], CAP)
    for number in range(1, 12):
        present = record
        record, context = coordinate(present, context, b"%d" % number, None, number, leases[number % 3], CAP)
        assert accept(record, present) == record
    assert siblings.joined_vector(record) == context


@pytest.mark.parametrize("seed", range(8))
def test_a_corrupt_record_is_rejected_or_merged_by_the_rules(seed: int) -> None:
    history = History(seed)
    for _ in range(12):
        history.step()
    record, present = history.records[-1], history.copies[0]
    for at in range(len(record)):
        for bit in range(8):
            damaged = record[:at] + bytes([record[at] ^ 1 << bit]) + record[at + 1 :]
            try:
                check(damaged)
            except ValueError:
                assert not all_valid([None, damaged])
                with pytest.raises(ValueError, match=r".+"):
                    accept(damaged, present)
            else:
                decode_record(damaged)
                assert present is None or accept(damaged, present) == siblings._merge_any(damaged, present)


def test_overwrite_uses_the_fast_path_for_any_kind_of_old_record() -> None:
    lease, first_holds = lease_of(1), [lease_of(0), lease_of(2)]
    for actors in range(3):
        for first_expiry in (None, 9):
            record: bytes | None = None
            context: bytes | None = None
            for before in first_holds[:actors]:
                record, context = coordinate(record, context, b"b", None, 1, before, CAP)
            for _ in range(3):
                record, context = coordinate(record, context, b"c", first_expiry, 2, lease, CAP)
            for value, expiry_ms in ((b"", None), (b"d", None), (b"e", 7), (None, None), (b"f", 9)):
                records, tokens, others = overwrite([record], [context], [value], expiry_ms, 3, lease)
                assert not others
                assert (records[0], tokens[0]) == coordinate(record, context, value, expiry_ms, 3, copy_of(lease), CAP)
                assert can_replace(records[0], record)
                assert can_replace(records[0], None)
                record, context = records[0], tokens[0]
