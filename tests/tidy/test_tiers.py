"""The lists of the test tiers name files that exist."""

from tests import tiers
from tests.tidy.tree import CHECKOUT


def test_every_listed_file_exists():
    assert [
        path
        for path in (*tiers._HEAVY, *tiers._SAMPLES, *tiers._DATA_GUARDS)
        if not (CHECKOUT / "tests" / path).exists()
    ] == []
