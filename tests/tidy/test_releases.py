"""The tests of upgrades and of stored data know every release that the changelog lists."""

import re

from tests.live.releases.commits import PREVIOUS_VERSION, RELEASES
from tests.tidy.tree import CHECKOUT

VERSIONS = re.findall(r"^## (\d+\.\d+\.\d+) \(", (CHECKOUT / "CHANGELOG.md").read_text(encoding="utf-8"), re.MULTILINE)


def test_rolling_upgrades_start_from_the_previous_release():
    # A commit cannot contain its own hash, so the commit that makes a release is compared with the one before it.
    is_release = "\n## Unreleased\n" not in (CHECKOUT / "CHANGELOG.md").read_text(encoding="utf-8")
    earlier = VERSIONS[1:] if is_release and VERSIONS[0] not in RELEASES else VERSIONS
    assert (PREVIOUS_VERSION, [*RELEASES]) == (earlier[0], earlier)
