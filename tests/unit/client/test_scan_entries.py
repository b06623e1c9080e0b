"""A scan entry offers ``value`` and ``ttl_ms``, as a read reply does."""

import pytest

from kvbus import Siblings
from kvbus.client.api.options import default_params
from kvbus.client.api.scan import Scan


def entries(**page):
    return Scan(default_params("default", 1000), b"", True, None, {}, with_ttl=True).on_page(page)


def test_entry_has_its_only_value_and_ttl():
    found = entries(keys=[b"a", b"b"], values=[[b""], [b"2"]], ttls_ms=[[500], [None]])
    assert [(entry.value, entry.ttl_ms) for entry in found] == [(b"", 500), (b"2", None)]


def test_value_raises_for_siblings():
    (entry,) = entries(keys=[b"a"], values=[[b"1", b"2"]])
    with pytest.raises(Siblings) as raised:
        _ = entry.value
    assert raised.value.values == [b"1", b"2"]
