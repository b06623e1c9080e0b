"""A ``LocalStore`` gives the same results as a SQLite file that gets the same treatment."""

import pytest

from tests.live.client.store_life import Life

pytestmark = pytest.mark.tier("data")


@pytest.mark.parametrize("seed", [*range(3), *(pytest.param(seed, marks=pytest.mark.slow) for seed in range(3, 30))])
def test_store_behaves_like_a_file(tmp_path, seed):
    Life(tmp_path, seed).run()
