"""Each option of a client is declared once, and reaches the real and the simulated transports of both clients."""

from dataclasses import fields
from inspect import signature

import pytest

from kvbus import AsyncClient, Client
from kvbus.client.api.member_id import MemberId
from kvbus.client.settings import ClientSettings
from kvbus.errors import ConfigError, RequestTimeout

CHANGED = ClientSettings(
    keyspace="bank",
    deadline_ms=7000,
    routing="direct",
    packing=False,
    expected={"tcp://elsewhere:1": MemberId("other")},
    key="",
    retry_writes=True,
    failure_timeout_ms=5000,
)
"""A new option needs a value here that differs from its default."""
FROM_URL_ARGUMENTS = {name: value for name, value in vars(CHANGED).items() if name != "keyspace"}
both_clients = pytest.mark.parametrize("client_type", [Client, AsyncClient])


@both_clients
def test_the_signatures_have_every_option_with_its_default(client_type):
    defaults = vars(ClientSettings())
    assert all(getattr(CHANGED, each.name) != defaults[each.name] for each in fields(ClientSettings))
    for function, positional in ((client_type, "addresses"), (client_type.from_url, "url")):
        parameters = signature(function).parameters
        found = {name: each.default for name, each in parameters.items() if name != positional}
        assert {"keyspace": "default"} | found == defaults


@both_clients
def test_from_url_passes_every_option_to_a_real_client(client_type):
    assert client_type.from_url("kvbus://127.0.0.1:1/bank", **FROM_URL_ARGUMENTS)._client_settings == CHANGED


@both_clients
@pytest.mark.kvbus(mode="sim", nodes=1)
def test_from_url_passes_every_option_to_the_simulated_transport_of_a_subclass(kvbus_cluster, client_type):
    subclass = type("Store", (client_type,), {})
    client = subclass.from_url(kvbus_cluster.url(keyspace="bank"), **FROM_URL_ARGUMENTS)
    shell = (client._simulation if client_type is Client else client._transport)._shell
    assert (type(client), shell.settings) == (subclass, CHANGED)


@pytest.mark.kvbus(mode="sim", nodes=1)
def test_the_constructor_of_a_subclass_can_use_the_simulated_cluster(kvbus_cluster):
    class Store(Client):
        def __init__(self, addresses, *, keyspace, **_):
            super().__init__(addresses, keyspace=keyspace)
            self.put("opened", "yes")

    with Store.from_url(kvbus_cluster.url()) as store:
        assert store.get("opened").value == b"yes"


@both_clients
@pytest.mark.parametrize("value", [999, 20_001, -1, 1500.5, True, None, "5s", ""])
def test_an_invalid_failure_timeout_is_refused_with_its_range(client_type, value):
    message = "^failure_timeout_ms is invalid; set it to a whole number from 1000 to 20000, or omit it$"
    with pytest.raises(ConfigError, match=message):
        client_type("127.0.0.1:1", failure_timeout_ms=value)
    with pytest.raises(ConfigError, match=message):
        client_type.from_url(f"kvbus://127.0.0.1:1?failure_timeout_ms={value}")


@pytest.mark.kvbus(mode="sim", nodes=1)
@pytest.mark.parametrize(("timeout_ms", "pause_seconds"), [(1000, 0.9), (5000, 4.9), (20_000, 19)])
def test_a_write_outlasts_a_pause_only_within_the_failure_timeout(kvbus_cluster, timeout_ms, pause_seconds):
    world = kvbus_cluster.world

    def put_during_pause(seconds):
        world.pause("n1")
        world.timeline.at(world.timeline.now + seconds, lambda: world.resume("n1"))
        client.put("key", "value")

    with Client.from_url(f"{kvbus_cluster.url()}&failure_timeout_ms={timeout_ms}&deadline_ms=100000") as client:
        client.put("key", "connected")
        put_during_pause(pause_seconds)
        with pytest.raises(RequestTimeout, match="was lost; a write may have been applied"):
            put_during_pause(timeout_ms / 1000 + 1.1)
