"""Divides the test files between ``make test`` (the tier ``quick``), ``make test-data`` and ``make test-nightly``.

A file belongs to the tier of its folder, unless it sets ``pytestmark = pytest.mark.tier("nightly")`` or the like.
"""

import re

TIERS = ("quick", "data", "nightly")
FOLDER_TIERS = {
    "unit": "quick",
    "conformance": "quick",
    "scripts": "quick",
    "tidy": "quick",
    "sim": "data",
    "live": "nightly",
    "interop": "nightly",
}
# The marker is read from the text, because each worker would otherwise import the files of all tiers.
_MARKER = re.compile(r'^pytestmark = (?:.*\n )*?.*pytest\.mark\.tier\("(\w+)"\)', re.MULTILINE)


def tier_of(path: str, text: str) -> str:
    """Return the tier of a test file, given its path below ``tests/`` and its text."""
    marker = _MARKER.search(text)
    return marker[1] if marker else FOLDER_TIERS[path.partition("/")[0]]
