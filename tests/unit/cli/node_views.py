"""A node's entry in the cluster status."""

from kvbus.cli.connection import NodeView


def view(name: str, status: str = "up", witnesses: tuple[str, ...] = (), link: str = "up") -> NodeView:
    return NodeView(name, "tcp://h:1", "dc1", "r1", 1.0, status, witnesses, link)
