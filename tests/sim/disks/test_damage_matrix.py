"""No damage to a file of a data directory, and no rollback, loses data silently. This file runs nightly."""

import pytest

from tests.sim.support import rollback_matrix
from tests.sim.support.damage_matrix import DIRECTORIES, Image, failures

pytestmark = pytest.mark.tier("nightly")


@pytest.mark.parametrize("directory", DIRECTORIES, ids=str)
def test_node_serves_everything_is_repaired_or_refuses_to_start(directory):
    image = Image(directory)
    assert failures(image, image.cases()) == {}


@pytest.mark.parametrize("case", rollback_matrix.CASES, ids=str)
def test_node_that_has_gone_back_loses_no_write(case):
    rollback_matrix.run(case)
