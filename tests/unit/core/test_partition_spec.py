"""Parsing of network partition specifications."""

import pytest

from kvbus.core.faults.partition_spec import parse_directions, parse_partition
from kvbus.errors import ConfigError

NAMES = ("n1", "n2", "n3")


@pytest.mark.parametrize(
    ("text", "ways"),
    [
        ("n1 | n2,n3", ["n1n2", "n1n3", "n2n1", "n3n1"]),
        ("n1", ["n1n2", "n1n3", "n2n1", "n3n1"]),
        ("n2 | n3", ["n2n3", "n3n2"]),
        ("n1|n2|n3", ["n1n2", "n1n3", "n2n1", "n2n3", "n3n1", "n3n2"]),
        ("n1, n2 | n2 ,n3", ["n1n3", "n3n1"]),
        ("n1 -> n2,n3", ["n1n2", "n1n3"]),
    ],
)
def test_spec_blocks_exactly_the_expected_directions(text: str, ways: list[str]) -> None:
    assert ["".join(way) for way in parse_partition(text, NAMES)] == ways


def test_a_star_means_all_nodes() -> None:
    assert parse_directions("* -> n1", NAMES) == [("n2", "n1"), ("n3", "n1")]
    assert len(parse_directions("* -> *", NAMES)) == 6


@pytest.mark.parametrize(
    "text", ["", "n1 | ", "n9 | n1", "n1,n2,n3", "n1 -> n1", "n1 -> n2 -> n3", "n1,,n2", "n1,n2,n3 | n1"]
)
def test_spec_that_blocks_nothing_is_rejected_with_a_syntax_hint(text: str) -> None:
    with pytest.raises(ConfigError, match="write sides as"):
        parse_partition(text, NAMES)
