"""Members whose addresses do not matter."""

from kvbus.core.topology import Member


def member(name: str, weight: float = 1.0) -> Member:
    return Member(name=name, client=name, peer=name, gossip=name, weight=weight)
