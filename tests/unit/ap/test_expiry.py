"""The remaining TTL of a record's values, and the time since which a record has had no live value."""

from math import inf

import pytest

from kvbus_modes.ap.versions.context import EMPTY
from kvbus_modes.ap.versions.expiry import dead_since, remaining_ttls
from kvbus_modes.ap.versions.record import Sibling, encode_record
from kvbus_modes.ap.versions.siblings import read


def sibling(server: int, *, deleted_ms: int = 0, expiry_ms: int | None = None, value: bytes | None = None) -> Sibling:
    return Sibling(((server, 1), 1), EMPTY, deleted_ms << 16 | 7, expiry_ms, value)


DELETED = sibling(1, deleted_ms=1000)
EXPIRED = sibling(2, expiry_ms=5000, value=b"v")
LIVING = sibling(3, deleted_ms=9, value=b"v")


@pytest.mark.parametrize(
    ("siblings", "since"),
    [
        ([DELETED], 1000),
        ([EXPIRED], 5000),
        ([LIVING], inf),
        ([DELETED, EXPIRED], 5000),
        ([DELETED, sibling(4, deleted_ms=2000)], 2000),
        ([DELETED, EXPIRED, LIVING], inf),
        ([], 0),
    ],
)
def test_record_is_dead_from_the_time_its_last_version_died(siblings: list[Sibling], since: float) -> None:
    assert dead_since(encode_record(siblings)) == since


@pytest.mark.parametrize("newest", [False, True])
@pytest.mark.parametrize(
    ("siblings", "lives", "newest_lives"),
    [
        ([LIVING], [None], [None]),
        ([EXPIRED], [1000], [1000]),
        ([DELETED, EXPIRED, LIVING], [None], []),
        ([DELETED], [], []),
        ([sibling(1, expiry_ms=4000, value=b"gone"), LIVING], [None], [None]),
        ([sibling(1, expiry_ms=4003, value=b"a"), sibling(2, expiry_ms=4002, value=b"b")], [3, 2], [2]),
        ([sibling(1, expiry_ms=4003, value=b"a"), sibling(2, expiry_ms=4009, value=b"a")], [9], [9]),
        ([sibling(1, value=b"a"), sibling(2, expiry_ms=4009, value=b"a")], [None], [9]),
    ],
)
def test_read_reports_the_remaining_ttl_of_each_value(
    siblings: list[Sibling], lives: list[int | None], newest_lives: list[int | None], newest: bool
) -> None:
    record = encode_record(siblings)
    found = remaining_ttls(record, 4000, newest)
    assert found == (newest_lives if newest else lives)
    assert len(found) == len(read(record, 4000, newest)[0])
