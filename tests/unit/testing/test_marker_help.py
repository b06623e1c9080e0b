"""The help of the ``kvbus`` marker lists all of its arguments."""

from kvbus.testing import plugin


def test_help_lists_every_argument(pytestconfig):
    line = next(line for line in pytestconfig.getini("markers") if line.startswith("kvbus("))
    assert [name for name in plugin._KNOWN if f"{name}=" not in line] == []
