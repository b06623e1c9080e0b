"""The listed breaking changes, which alone may excuse a difference from a release.

The upgrade page is their home. Until the release, a new one may wait in the changelog.
"""

import re

from tests.tidy.tree import CHECKOUT

CHANGELOG = (CHECKOUT / "CHANGELOG.md").read_text(encoding="utf-8")
UPGRADE_PAGE = (CHECKOUT / "docs/operations/upgrading.md").read_text(encoding="utf-8")


def listed_breaks(text=CHANGELOG + UPGRADE_PAGE):
    """Return the title of each item under "Breaking changes", or under its subheadings, that states an upgrade step."""
    sections = re.findall(r"^(#+) Breaking changes\n(.*?)(?=^(?!\1#)#|\Z)", text, re.MULTILINE | re.DOTALL)
    return re.findall(r"^- \*\*(.+?)\.\*\* .*\bUpgrade: \S", "".join(body for _, body in sections), re.MULTILINE)
