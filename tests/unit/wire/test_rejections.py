"""The rejected field of a request is known from the error's details."""

import pytest

from kvbus.client.failures import rejected_field
from kvbus.errors import BadRequest
from kvbus.wire.request_options import check_names


def test_nodes_name_the_field_independently_of_the_message():
    with pytest.raises(BadRequest) as raised:
        check_names({"colour": 1}, "get")
    assert rejected_field(BadRequest("reworded", details=raised.value.details)) == "colour"
