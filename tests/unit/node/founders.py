"""The configuration of three founding members, and a fake cluster to join."""

from kvbus.config.loader import Listen, NodeConfig
from kvbus.core.keyspace import Keyspace
from kvbus.core.topology import Member
from kvbus.core.topology.changes import add_member, set_weight
from kvbus.core.topology.document import Document
from kvbus.node.data_directory import topology_of

WALL_MS = 1_780_000_000_000


def member(name: str, place: str = "") -> Member:
    return Member(name=name, client=f"tcp://{place or name}:1", peer=f"{place}{name}", gossip=f"{place}{name}")


FOUNDERS = tuple(map(member, ("n1", "n2", "n3")))
FIRST = NodeConfig(
    name="n3", data_dir="d", listen=Listen(client="", peer="", gossip="", http=""), cluster="c", partitions=16,
    replicas=3, members=FOUNDERS, keyspaces={"default": Keyspace(name="default")},
)  # fmt: skip


class Members:
    """A fake running cluster that accepts every join. ``asked`` records the addresses and voter of each request."""

    def __init__(self, config: NodeConfig) -> None:
        self.document = set_weight(topology_of(FIRST, None).state, "n1", 2.0)
        self.config = config
        self.asked: list[tuple[object, str]] = []

    def take_in(self, addresses: object, voter: str, lineage: str) -> tuple[Document, str]:
        self.asked.append((addresses, voter))
        mine = next(each for each in self.config.members if each.name == self.config.name)
        self.document = add_member(self.document, mine, voter or "new")
        return self.document, voter or "new"
