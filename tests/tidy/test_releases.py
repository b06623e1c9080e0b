"""The tests of upgrades and of stored data know every release, and the upgrade page has every break."""

import re

from tests.live.releases.commits import PREVIOUS_VERSION, RELEASES
from tests.tidy.changelog import CHANGELOG, UPGRADE_PAGE, listed_breaks

VERSIONS = re.findall(r"^## (\d+\.\d+\.\d+) \(", CHANGELOG, re.MULTILINE)
IS_RELEASE = "\n## Unreleased\n" not in CHANGELOG


def test_rolling_upgrades_start_from_the_previous_release():
    # A commit cannot contain its own hash, so the commit that makes a release is compared with the one before it.
    earlier = VERSIONS[1:] if IS_RELEASE and VERSIONS[0] not in RELEASES else VERSIONS
    assert (PREVIOUS_VERSION, [*RELEASES]) == (earlier[0], earlier)


def test_each_break_is_listed_once_with_its_step():
    titles = re.findall(r"^- \*\*(.+?)\.\*\* ", CHANGELOG + UPGRADE_PAGE, re.MULTILINE)
    assert sorted(titles) == sorted({*listed_breaks()})


def test_a_release_has_all_its_breaks_on_the_upgrade_page():
    assert not IS_RELEASE or listed_breaks(CHANGELOG) == []
