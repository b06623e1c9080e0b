"""A long listing decodes a page while a node reads the next one, and leaves its client usable in the meantime."""

import sys
from concurrent.futures import ThreadPoolExecutor
from typing import Annotated

import pytest
from pydantic import AfterValidator

from kvbus import Client
from kvbus.client.sync import shared_polling
from kvbus.core.operations import BULK_KEYS

pytestmark = pytest.mark.tier("quick")

COUNT, IN_SECOND_PAGE = 5200, 1500


def listed(node, client, action, count=COUNT):
    """Return the values of a listing whose validator calls ``action`` while the third page is in flight."""

    def validate(number):
        if number == IN_SECOND_PAGE:
            action()
        return number

    for number in range(count):
        node.store.put(b"d/%05d" % number, b"%d" % number, None)
    return [value for _, value in client.collection("d/", Annotated[int, AfterValidator(validate)]).items()]


def test_validator_uses_the_connections_of_its_client(node, monkeypatch):
    opened = []
    monkeypatch.setattr(Client, "_run_on_new_client", lambda client, operations: opened.append(operations))
    with Client(node.address) as client:
        assert listed(node, client, lambda: client.get("k")) == [*range(COUNT)]
    assert not opened


def test_other_threads_do_not_wait_for_the_decoding(node, monkeypatch):
    monkeypatch.setattr(shared_polling, "_STALLED_LEADER_SECONDS", 20)
    with Client(node.address) as client, ThreadPoolExecutor(1) as pool:
        assert listed(node, client, lambda: pool.submit(client.get, "k").result(10)) == [*range(COUNT)]


def test_listing_fetches_a_page_again_if_an_interruption_has_replaced_the_connections(node):
    def interrupt(frame, *_):
        if frame.f_code.co_name == "_end_change":
            raise InterruptedError

    def reconnect():
        sys.settrace(interrupt)
        try:
            with pytest.raises(InterruptedError):
                client.get("k")
        finally:
            sys.settrace(None)
        client.get("k")

    with Client(node.address) as client:
        assert listed(node, client, reconnect) == [*range(COUNT)]


@pytest.mark.parametrize("awaits_third_page", [False, True])
def test_listing_ends_with_an_error_if_its_client_is_closed_meanwhile(node, awaits_third_page):
    def close():
        if awaits_third_page:
            client.get("k")
        client.close()

    # The third page may arrive before the client is closed, so only a fourth one is certain to be missing.
    with Client(node.address) as client, pytest.raises(RuntimeError, match="closed"):
        listed(node, client, close, COUNT + BULK_KEYS)
