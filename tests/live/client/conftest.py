"""Fixtures shared by the tests of the client."""

import pytest

from tests.fake_node import FakeNode, FakeStore


@pytest.fixture
def node():
    with FakeNode(FakeStore()) as served:
        yield served
