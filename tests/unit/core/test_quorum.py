"""Quorum arithmetic: clauses over node masks, consistency levels across data centres, and rejections."""

from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvbus.core.quorum import (
    LEVELS,
    ReplicaSet,
    Requirement,
    as_count,
    is_same_quorum,
    level_clauses,
    majority,
    mask_of,
    requirement,
)
from kvbus.core.types import NodeIndex
from kvbus.errors import BadRequest, NoQuorum

DC1, DC2 = 0b000111, 0b111000
SIX = ReplicaSet(tuple(NodeIndex(i) for i in range(6)), 0b111111, {"dc1": DC1, "dc2": DC2})


def resolved(**options: Any) -> Requirement:
    defaults: dict[str, Any] = {
        "requested": None, "primaries": None, "level": None, "default": 2, "is_default_strict": False,
    }  # fmt: skip
    return requirement(replicas=SIX, local_dc="dc1", **{**defaults, **options})


@given(st.integers(1, 0xFFFF), st.integers(0, 0xFFFF), st.integers(1, 16))
def test_one_clause_counts_answers_of_its_own_nodes_only(mask: int, answered: int, count: int) -> None:
    assert Requirement(((mask, count),), True).met_by(answered) is (bin(mask & answered).count("1") >= count)


@given(st.lists(st.integers(0, 60), unique=True, max_size=9))
def test_a_mask_holds_each_node_as_a_bit(nodes: list[int]) -> None:
    assert mask_of([NodeIndex(node) for node in nodes]) == sum(1 << node for node in nodes)


@given(st.integers(1, 0xFF), st.integers(0, 0xFF), st.integers(0, 0xFF))
def test_any_two_majorities_share_a_node(mask: int, a: int, b: int) -> None:
    a, b = a & mask, b & mask
    if min(a.bit_count(), b.bit_count()) >= majority(mask):
        assert a & b


@pytest.mark.parametrize(
    ("level", "clauses"),
    [("one", ((63, 1),)), ("quorum", ((63, 4),)), ("all", ((63, 6),)), ("local_one", ((DC1, 1),)),
     ("local_quorum", ((DC1, 2),)), ("each_quorum", ((DC1, 2), (DC2, 2)))],
)  # fmt: skip
def test_levels_are_clauses(level: str, clauses: tuple[tuple[int, int], ...]) -> None:
    assert level_clauses(level, SIX, "dc1") == clauses
    assert resolved(level=level) == Requirement(clauses, True)
    assert level in LEVELS


def test_an_unknown_level_and_a_level_beside_numbers_are_bad_requests() -> None:
    for options in ({"level": "most"}, {"level": "one", "requested": 1}, {"level": "one", "primaries": 1}):
        with pytest.raises(BadRequest):
            resolved(**options)


def test_explicit_quorum_is_strict_and_the_default_is_best_effort() -> None:
    assert resolved() == Requirement(((63, 2),), False)
    assert resolved(is_default_strict=True) == Requirement(((63, 2),), True)
    assert resolved(requested=1) == Requirement(((63, 1),), True)
    assert resolved(primaries=3) == Requirement(((63, 3),), True)
    assert resolved(requested=4, primaries=3) == Requirement(((63, 4),), True)
    assert resolved(default=9) == Requirement(((63, 6),), False)


def test_a_local_level_needs_a_replica_in_the_local_data_centre() -> None:
    refused = Requirement(level_clauses("local_quorum", SIX, "dc3"), True).refusal(63)
    assert isinstance(refused, NoQuorum)
    assert refused.details["alive"] == 0


@pytest.mark.parametrize(
    ("options", "alive", "details"),
    [({}, 0, {"required": 1, "alive": 0}), ({"requested": 2}, 0, {"required": 2, "alive": 0}), ({}, 1, None),
     ({"requested": 2}, 1, {"required": 2, "alive": 1}),
     ({"requested": 2}, 3, None), ({"level": "each_quorum"}, 0b001011, {"required": 2, "alive": 1}),
     ({"level": "each_quorum"}, 0b011011, None), ({"requested": 7}, 63, {"required": 7, "alive": 6})],
)  # fmt: skip
def test_only_unsatisfiable_quorums_are_rejected(
    options: dict[str, Any], alive: int, details: dict[str, int] | None
) -> None:
    refused = resolved(**options).refusal(alive)
    assert (refused.details if refused else None) == details
    assert refused is None or refused.definite


@pytest.mark.parametrize(("level", "counted"), [("local_one", DC1), ("local_quorum", DC1), ("each_quorum", DC1 | DC2)])
def test_level_counts_the_nodes_of_all_its_clauses(level: str, counted: int) -> None:
    assert resolved(level=level).counted == counted


def test_subset_of_the_replicas_keeps_their_data_centres_and_the_epoch() -> None:
    replicas = SIX._replace(dc_masks={"dc1": DC1, "dc2": 0b001000}, fallbacks=0b110000, epoch=7)
    assert replicas.among(0b010110) == ReplicaSet((1, 2, 4), 0b010110, {"dc1": 0b110, "dc2": 0}, 0b010000, 7)
    assert replicas.without(NodeIndex(0)) == replicas.among(0b111110)


@pytest.mark.parametrize(("replicas", "counts"), [(1, [1, 1, 1, 1]), (4, [1, 3, 4, 4]), (5, [1, 3, 5, 5])])
def test_level_without_data_centres_is_a_count(replicas: int, counts: list[int]) -> None:
    assert [as_count(each, replicas) for each in ("one", "quorum", "all", 9)] == counts
    assert as_count("local_quorum", replicas) == "local_quorum"


@pytest.mark.parametrize(
    ("first", "second", "is_same"),
    [(2, "quorum", True), (2, "all", True), (2, 3, True), (1, "quorum", False), (1, 2, False), ("all", "all", True),
     ("quorum", "all", False), (2, "local_quorum", False), (2, None, False)],
)  # fmt: skip
def test_number_is_the_same_quorum_as_a_level_with_its_count(first: object, second: object, is_same: bool) -> None:
    assert is_same_quorum(first, second, 2) is is_same_quorum(second, first, 2) is is_same
