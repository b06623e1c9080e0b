"""A client reports its default options, and a subclass may use their names for its own attributes."""

import pytest

from kvbus import AsyncClient, Client

pytestmark = pytest.mark.parametrize("base", [Client, AsyncClient])


def test_attributes_of_a_subclass_do_not_change_the_defaults(base):
    class Store(base):
        def __init__(self):
            self.deadline_ms = None
            super().__init__("inproc://unused", keyspace="orders")
            self.keyspace = "mine"

    store = Store()
    assert (store.keyspace, store.deadline_ms) == ("mine", None)
    assert store.collection("a/")._view.keyspace == "orders"


@pytest.mark.parametrize("name", ["keyspace", "deadline_ms"])
def test_the_defaults_of_a_client_cannot_be_changed(base, name):
    with pytest.raises(AttributeError, match=f"pass {name} to the call"):
        setattr(base("inproc://unused"), name, 1)
