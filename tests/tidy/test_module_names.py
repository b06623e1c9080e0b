"""Modules and packages are named after what they contain."""

import re
from pathlib import PurePosixPath

import pytest

from tests.tidy.tree import ROOMS, sources

_LUMBER_ROOM = re.compile(r"^_?(helpers?|utils?|misc|common|stuff)$|^(?P<stem>.*[a-z])_?\d+$")
_TERMS_WITH_A_NUMBER = ("crc32c", "sha256", "murmur3", "base64", "utf8")


def lumber(path: str) -> list[str]:
    """List the parts of a path that have vague names, such as ``utils`` or a numbered copy like ``node2``."""
    parts = [part.removesuffix(".py") for part in PurePosixPath(path).parts]
    return [part for part in parts if _LUMBER_ROOM.match(part) and not part.endswith(_TERMS_WITH_A_NUMBER)]


def test_no_module_or_package_has_a_vague_name() -> None:
    assert [source.path for source in sources(*ROOMS) if lumber(source.path)] == []


@pytest.mark.parametrize("path", ["kvbus/utils.py", "kvbus/helpers/ring.py", "kvbus/core/node2.py", "tests/misc.py"])
def test_vague_name_is_detected(path: str) -> None:
    assert lumber(path)


@pytest.mark.parametrize("path", ["kvbus/node/machine.py", "storage/kvbus_storage/crc32c.py", "kvbus/__init__.py"])
def test_descriptive_name_is_allowed(path: str) -> None:
    assert not lumber(path)
