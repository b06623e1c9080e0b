"""Many seeds run twice, in processes with different hash seeds. Both runs of a seed must be identical."""

import json
import os
import sys
from typing import Any

import pytest

from tests.programs import output_of
from tests.tidy.tree import CHECKOUT

SEEDS = 200
SECONDS = "10"


def campaign(hash_seed: str) -> dict[str, Any]:
    """Run the campaign in new processes and return its parsed output."""
    path = os.pathsep.join(entry for entry in (str(CHECKOUT), *sys.path) if entry)
    command = [sys.executable, "-m", "kvbus", "torture", "--seeds", f"1-{SEEDS}", "--seconds", SECONDS, "-o", "json"]
    environment = {**os.environ, "PYTHONHASHSEED": hash_seed, "PYTHONPATH": path}
    return json.loads(output_of(*command, env=environment))


@pytest.mark.long
@pytest.mark.timeout(1200)
def test_the_same_seeds_give_equal_traces_under_two_hash_seeds() -> None:
    first, second = campaign("1"), campaign("2")
    hashes = [{row["seed"]: row["trace_hash"] for row in found["seeds"]} for found in (first, second)]
    assert len(hashes[0]) == SEEDS
    assert hashes[0] == hashes[1]
    assert len(set(hashes[0].values())) == SEEDS
    verdicts = [[row["verdicts"] for row in found["seeds"]] for found in (first, second)]
    assert verdicts[0] == verdicts[1]
    for found in (first, second):
        print(f"\n{found['virtual_seconds']:,.0f} virtual seconds in {found['real_seconds']:.1f} s")
