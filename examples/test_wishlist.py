"""A pytest test that finds a lost update. It fails for ``LossyWishlist`` and passes for ``Wishlist``."""

import json

import pytest

from kvbus import Client


class LossyWishlist:
    """The application under test. It reads the list, appends an item and writes the list back."""

    def __init__(self, url):
        self.client = Client.from_url(url)

    def add(self, user, item):
        self.client.put(user, json.dumps([*self.items(user), item]))

    def items(self, user):
        return json.loads(self.client.get(user).value or "[]")


class Wishlist:
    """The corrected application. It stores a set, and kvbus merges concurrent additions."""

    def __init__(self, url):
        self.client = Client.from_url(url)

    def add(self, user, item):
        self.client.add(user, item)

    def items(self, user):
        return [item.decode() for item in self.client.members(user)]


@pytest.mark.parametrize("application", [LossyWishlist, Wishlist])
@pytest.mark.kvbus(keyspaces={"wishes": {"typed": True}})
def test_no_wish_is_lost(kvbus_cluster, application):
    phone = application(kvbus_cluster.url("n1", keyspace="wishes"))
    laptop = application(kvbus_cluster.url("n2", keyspace="wishes"))

    with kvbus_cluster.partition("n1 | n2,n3"):
        kvbus_cluster.sleep(3)  # Both sides detect the network partition.
        phone.add("anna", "bike")
        laptop.add("anna", "kite")
    kvbus_cluster.wait_converged()

    assert sorted(phone.items("anna")) == ["bike", "kite"]
