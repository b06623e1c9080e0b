"""The breaking changes that the changelog lists, which alone may excuse a difference from a release."""

import re

from tests.tidy.tree import CHECKOUT


def listed_breaks(changelog=None):
    """Return the title of each item under "Breaking changes" that states an upgrade step."""
    text = changelog or (CHECKOUT / "CHANGELOG.md").read_text(encoding="utf-8")
    sections = re.findall(r"^### Breaking changes\n(.*?)(?=^#|\Z)", text, re.MULTILINE | re.DOTALL)
    return re.findall(r"^- \*\*(.+?)\.\*\* .*\bUpgrade: \S", "".join(sections), re.MULTILINE)
