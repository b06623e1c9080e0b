"""The gossip transport, on ZeroMQ PUB/SUB. The topic of a message is the name of its receiver."""

from dataclasses import dataclass

import zmq

from kvbus.core.types import NodeIndex
from kvbus.runtime.transport.dialing import Dialer
from kvbus.runtime.transport.sockets import has_message


@dataclass(slots=True, eq=False)
class Subscription:
    """This node's SUB socket for one peer's PUB socket."""

    socket: zmq.Socket[bytes]
    dialer: Dialer
    connected: bool = False


class GossipPort:
    """One bound PUB socket, and one SUB socket per peer that subscribes to this node's name.

    libzmq filters at the publisher, so a frame is sent only to the node that it is meant for.
    """

    def __init__(self, publisher: zmq.Socket[bytes], *, topic: bytes) -> None:
        self._publisher = publisher
        self.subscriptions: dict[NodeIndex, Subscription] = {}
        self._topic = topic

    def open(self, peer: NodeIndex, subscription: Subscription) -> None:
        """Start receiving the gossip that ``peer`` publishes for this node."""
        subscription.socket.setsockopt(zmq.SUBSCRIBE, self._topic)
        self.subscriptions[peer] = subscription

    def close_peer(self, peer: NodeIndex) -> None:
        self.subscriptions.pop(peer).dialer.close()

    def publish(self, topic: bytes, frame: bytes) -> None:
        """Publish ``frame``. A receiver that is not connected misses it."""
        self._publisher.send_multipart([topic, frame], zmq.NOBLOCK)

    def receive(self, frames: list[bytes]) -> None:
        """Append the frames that have arrived for this node.

        Subscriptions match by prefix, so topics that merely begin with this node's name are skipped.
        """
        # A PUB socket frees the state of closed connections only when it is used.
        self._publisher.getsockopt(zmq.EVENTS)
        for subscription in self.subscriptions.values():
            while has_message(subscription.socket):
                message = subscription.socket.recv_multipart(zmq.NOBLOCK)
                if len(message) == 2 and message[0] == self._topic:
                    frames.append(message[1])

    def poll(self, now: float) -> None:
        """Process connection events, and reconnect where necessary."""
        for link in self.subscriptions.values():
            for is_connected in link.dialer.events():
                link.connected = is_connected
            if link.dialer.poll(now, is_connected=link.connected, is_accepted=link.connected):
                link.connected = False

    def close(self) -> None:
        for subscription in self.subscriptions.values():
            subscription.dialer.close()
        self._publisher.close(0)
