"""The options of a client, and the two ways to open it: with addresses or with a URL."""

from abc import abstractmethod
from collections.abc import Sequence
from pathlib import Path
from random import random
from time import monotonic
from typing import Self

from kvbus.client.aio.futures import BatchOperation
from kvbus.client.api.lock_waiters import WaitQueues
from kvbus.client.api.member_id import ANY_MEMBER, Expected
from kvbus.client.api.options import default_params
from kvbus.client.api.procedures import Caller
from kvbus.client.layers.layered_client import AsyncLayeredClient
from kvbus.client.machine.state_machine import ClientMachine
from kvbus.client.settings import ClientSettings, Routing
from kvbus.client.transport.simulation import SimulatedUrl, resolve_url, simulated_target
from kvbus.client.url import parse_addresses
from kvbus.core.keyspace import DEFAULT_KEYSPACE


class AsyncBaseClient(AsyncLayeredClient):
    """The part of ``AsyncClient`` that checks and keeps its arguments. :class:`Client` documents them."""

    _machine: ClientMachine

    def __init__(
        self,
        addresses: str | Sequence[str],
        *,
        keyspace: str = DEFAULT_KEYSPACE,
        deadline_ms: int = 5000,
        routing: Routing = "topology",
        packing: bool = True,
        expected: Expected = ANY_MEMBER,
        key: str | Path | None = None,
        retry_writes: bool = False,
        failure_timeout_ms: int = 1000,
    ) -> None:
        self._client_settings = ClientSettings.from_arguments(locals())
        super().__init__(Caller(BatchOperation, default_params(keyspace, deadline_ms), WaitQueues(), monotonic, random))
        self._addresses = parse_addresses(addresses)
        self._open_transport(simulated_target(self._addresses))

    @classmethod
    def from_url(
        cls,
        url: str,
        *,
        deadline_ms: int = 5000,
        routing: Routing = "topology",
        packing: bool = True,
        expected: Expected = ANY_MEMBER,
        key: str | Path | None = None,
        retry_writes: bool = False,
        failure_timeout_ms: int = 1000,
    ) -> Self:
        """Open a client from a cluster URL.

        Args:
            url: A URL of the form ``kvbus://host:port,host:port/keyspace``. The port defaults to 7400, and the keyspace
                defaults to ``default``. A query such as ``?routing=direct&deadline_ms=10000&retry_writes=true``
                overrides the arguments of the same names.
            deadline_ms: The timeout in milliseconds for operations that do not set one.
            routing: ``"topology"`` sends each request to a replica of its key. ``"direct"`` sends all requests to the
                first reachable address.
            packing: Whether operations that are issued together are batched into shared requests.
            expected: The identity of the node that must respond at each address, if known. Nodes at other addresses
                must belong to the cluster of the first node that the client uses.
            key: The path or the contents of a secured cluster's credentials file. The default is the environment
                variable ``KVBUS_KEY``. An empty string means no credentials.
            retry_writes: Whether to repeat the operations of CP keyspaces until their outcome is known.
            failure_timeout_ms: How long a node may leave a heartbeat unanswered before the client closes the
                connection, from 1,000 to 20,000 milliseconds.

        Returns:
            The new client.

        Raises:
            ConfigError: The URL or ``failure_timeout_ms`` is invalid, or the credentials file cannot be used.
        """
        addresses, settings = resolve_url(url, locals())
        return cls(addresses, **settings.arguments())

    @property
    def degraded_writes(self) -> int:
        """The number of this client's writes that were acknowledged by fewer replicas than the keyspace's W.

        ``incr`` and ``touch`` have no reply object, so only this number shows that one of them was degraded.
        """
        return self._machine.degraded_writes

    @abstractmethod
    def _open_transport(self, target: SimulatedUrl | None) -> None:
        """Create the state machine and its connections. ``target`` is the simulated cluster, if there is one."""
