"""The arguments of a watch, and the nodes that it chooses."""

from __future__ import annotations

import pytest

from kvbus.client.api.options import default_params
from kvbus.client.api.watch import Watch, choose_sources


@pytest.mark.parametrize("seconds", [0, -1, float("nan"), "5"])
def test_beat_seconds_must_be_positive(seconds: float) -> None:
    with pytest.raises(ValueError, match="above 0"):
        Watch(default_params("default", 1000), b"", None, initial=True, beat_s=seconds)


def test_raft_groups_changes_are_read_from_its_leader() -> None:
    nodes = [{"name": name, "client": name, "status": "up"} for name in "abc"]
    topology = {"nodes": nodes, "owners": [[0, 1, 2]] * 4, "raft_groups": {"bank": 2}, "leaders": [1, None, 2, None]}

    def chosen(keyspace: str, *shunned: str) -> dict[str, tuple[int, ...]]:
        return {each.address: each.partitions for each in choose_sources(topology, keyspace, range(4), shunned)}

    assert chosen("bank") == {"b": (0, 1), "c": (2, 3)}
    assert chosen("bank", "c") == {"b": (0, 1, 2, 3)}
    assert chosen("carts") == {"a": (0, 1, 2, 3)}
