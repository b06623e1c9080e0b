"""The parser for descriptions of network partitions.

===================  ======================================================================================
text                 meaning
===================  ======================================================================================
``"n1 | n2,n3"``     Two sides. Nodes can communicate only if they share a side.
``"n1"``             One node is isolated from all others.
``"n1,n2 | n2,n3"``  A bridge. n2 is on both sides and can communicate with every node.
``"n1 -> n2,n3"``    One-way. Frames from n1 to n2 and n3 are dropped, and the opposite direction works.
===================  ======================================================================================

A node that is not listed on any side belongs to every side.
"""

from collections.abc import Sequence

from kvbus.errors import ConfigError

LinkDirection = tuple[str, str]
"""One direction of a link, as the names of the sender and the receiver."""

_SYNTAX_HINT = 'write sides as "n1 | n2,n3", or one way as "n1 -> n2,n3"'


def parse_partition(text: str, names: Sequence[str]) -> list[LinkDirection]:
    """Return the directions that ``text`` blocks among the nodes ``names``.

    Raises:
        ConfigError: The text is malformed, names an unknown node, or separates no nodes.
    """
    if "->" in text:
        return parse_directions(text, names)
    sides = [_members(part, names) for part in text.split("|")]
    if len(sides) == 1:
        sides.append([name for name in names if name not in sides[0]])
    named = dict.fromkeys(name for side in sides for name in side)
    directions = [
        (sender, receiver)
        for sender in names
        for receiver in names
        if sender in named
        and receiver in named
        and sender != receiver
        and not any(sender in side and receiver in side for side in sides)
    ]
    if not directions:
        raise ConfigError(f"{text!r} does not separate any nodes; {_SYNTAX_HINT}")
    return directions


def parse_directions(text: str, names: Sequence[str]) -> list[LinkDirection]:
    """Return the directions in a text such as ``"n1 -> n2,n3"``. A ``*`` on either side means all nodes.

    Raises:
        ConfigError: The text is malformed, names an unknown node, or selects no direction.
    """
    parts = text.split("->")
    if len(parts) != 2:
        raise ConfigError(f"{text!r} is not a valid direction; {_SYNTAX_HINT}")
    senders, receivers = ([*names] if part.strip() == "*" else _members(part, names) for part in parts)
    directions = [(sender, receiver) for sender in senders for receiver in receivers if sender != receiver]
    if not directions:
        raise ConfigError(f"{text!r} leads from a node to itself; {_SYNTAX_HINT}")
    return directions


def _members(part: str, names: Sequence[str]) -> list[str]:
    members = list(dict.fromkeys(name.strip() for name in part.split(",")))
    for name in members:
        if not name:
            raise ConfigError(f"a side names no node; {_SYNTAX_HINT}")
        if name not in names:
            raise ConfigError(f"no node {name!r}; there are: {', '.join(names)}; {_SYNTAX_HINT}")
    return members
