"""Only ``kvbus/core/health`` reads the masks of member health. Other code asks a named question or for a rank."""

import ast

import pytest

from tests.tidy.tree import SHIPPED, Source, dotted, sources

_HOME = "kvbus/core/health/"
_MASKS = ("marked", "on_probation", "_impaired")
_MASKS_OF_LINKS = ("hung", "crashed", "narrow")
"""Other objects have attributes with these names too, so they count only on an object that is called links."""


def mask_uses(source):
    return [
        source.breach(node.lineno, f"{node.attr} is a mask of health; add a question to PeerHealth")
        for node in ast.walk(source.tree)
        if isinstance(node, ast.Attribute)
        and (node.attr in _MASKS or (node.attr in _MASKS_OF_LINKS and dotted(node.value).endswith("links")))
    ]


def test_masks_of_health_stay_in_their_package():
    users = {source.path: uses for source in sources(*SHIPPED) if (uses := mask_uses(source))}
    assert f"{_HOME}peers.py" in users
    assert [use for path, uses in users.items() if not path.startswith(_HOME) for use in uses] == []


@pytest.mark.parametrize("text", ["health.marked[SLOW] >> peer & 1", "self._links.hung", "node.links.crashed = 0"])
def test_use_of_a_mask_is_detected(text):
    assert mask_uses(Source("kvbus/node/machine.py", text))
