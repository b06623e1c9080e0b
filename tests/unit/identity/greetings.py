"""A node's greeting and topology, for tests of the handshake."""

from kvbus.core.topology import Member, Topology
from kvbus.core.topology.features import REQUIRED
from kvbus.wire.hello import Hello
from kvbus.wire.peer_frames import PEER_PROTOCOL_VERSION

OWN = Hello(
    version=PEER_PROTOCOL_VERSION,
    cluster="c",
    name="n1",
    node_id="id1",
    incarnation=1,
    epoch=1,
    agreement="a",
    features=REQUIRED,
)


def topology(*names: str) -> Topology:
    members = [Member(name=name, client=name, peer=name, gossip=name) for name in names]
    return Topology.first(members=members, partitions=4, replicas=2)
