"""The service of the shop tutorial reports a payment truthfully, and never charges twice."""

from runpy import run_path

from starlette.requests import Request

from kvbus.core.keyspace import Keyspace
from kvbus.testing.harness.simulated import SimulatedCluster
from tests.tidy.tree import CHECKOUT

KEYSPACES = {
    "carts": Keyspace(name="carts", w=3, availability="quorum"),
    "accounts": Keyspace(name="accounts", mode="cp", placement="one"),
}


def test_checkout_charges_once_if_the_cart_cannot_be_emptied():
    with SimulatedCluster(3, KEYSPACES) as cluster:
        client = cluster.client("n1")
        client.put("account/anna", "20", keyspace="accounts")
        client.put("cart/anna", '{"1": "wine"}', keyspace="carts")
        shop = run_path(str(CHECKOUT / "examples" / "shop.py"))["create_shop"](client)
        cluster.kill("n3")
        cluster.sleep(5)
        request = Request({"type": "http", "path_params": {"user": "anna"}})
        assert [shop.routes[-1].endpoint(request).body for _ in range(2)] == [
            b"paid 9, balance 11, but the cart may not be empty\n",
            b"paid 0, balance 11, but the cart may not be empty\n",
        ]
        assert client.get("account/anna", keyspace="accounts").value == b"11"
