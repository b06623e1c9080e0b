"""Each option of a client is declared once, and reaches the real and the simulated transports of both clients."""

from dataclasses import fields
from inspect import signature

import pytest

from kvbus import AsyncClient, Client
from kvbus.client.api.member_id import MemberId
from kvbus.client.settings import ClientSettings

CHANGED = ClientSettings(
    keyspace="bank",
    deadline_ms=7000,
    routing="direct",
    packing=False,
    expected={"tcp://elsewhere:1": MemberId("other")},
    key="",
    retry_writes=True,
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
        def __init__(self, addresses, *, keyspace, deadline_ms, routing, packing, expected, key):
            super().__init__(addresses, keyspace=keyspace)
            self.put("opened", "yes")

    with Store.from_url(kvbus_cluster.url()) as store:
        assert store.get("opened").value == b"yes"
