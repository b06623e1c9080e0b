"""A pytest test that checks an application under a network partition.

The fixture ``kvbus_cluster`` starts a cluster of its own. With ``--kvbus-mode sim``, that cluster is simulated.
"""

import pytest

from kvbus import Conflict, NoQuorum


def book(client, seat, customer):
    """Book a seat, and return the message for the customer. This function is the application under test."""
    try:
        client.cas(f"seat/{seat}", customer, rev=0)  # The revision 0 means that the key must not exist.
    except Conflict:
        return "taken"
    except NoQuorum:
        return "try again later"
    return "booked"


@pytest.mark.kvbus(keyspaces={"seats": "cp"})
def test_a_seat_is_not_sold_twice_during_a_network_partition(kvbus_cluster):
    minority = kvbus_cluster.client("n1", keyspace="seats")
    majority = kvbus_cluster.client("n2", keyspace="seats")

    with kvbus_cluster.partition("n1 | n2,n3"):
        kvbus_cluster.sleep(5)  # Both sides detect the network partition, and the majority elects leaders.
        assert book(minority, "12A", "anna") == "try again later"
        assert book(majority, "12A", "ben") == "booked"

    kvbus_cluster.wait_converged()
    assert book(minority, "12A", "anna") == "taken"
    assert minority.get("seat/12A").value == b"ben"
