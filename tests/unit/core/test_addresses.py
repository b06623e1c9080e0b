"""Every place that takes an address accepts the same forms of ``host:port``."""

from contextlib import suppress

import pytest
import tomli_w
import typer

from kvbus.autoscale.settings import autoscale_settings
from kvbus.cli.cluster.init.node_files import _http_address
from kvbus.cli.connection import _parse_address
from kvbus.client.url import parse_addresses
from kvbus.config.loader import load_config
from kvbus.core.addresses import join_address, split_address
from kvbus.errors import ConfigError
from kvbus.gateway.settings import Address

VALID = ["db1:7400", "DB_1.example.:1", "10.0.0.1:65535", "[::1]:7400", "[fe80::1%eth0]:7400"]
INVALID = ["::1:7400", "[node1]:7400", "db 1:7400", "me@db1:7400", "db1:65536", "db1:٧", "db1:", "db1:" + "9" * 5000]


def places_that_accept(address, folder):
    config = folder / "node.toml"
    settings = {"node": {"name": "n1", "data_dir": "data"}, "cluster": {"join": [f"tcp://{address}"]}}
    config.write_text(tomli_w.dumps({**settings, "security": {"insecure": True}}), encoding="utf-8")
    places = {
        "autoscaler": lambda: autoscale_settings({}, {"provider": "local", "max": 3, "http": address}),
        "client": lambda: parse_addresses(address),
        "command": lambda: _parse_address(address),
        "gateway": lambda: Address.parse(address, "--http"),
        "node": lambda: load_config(config, {}),
    }
    for name, parse in places.items():
        with suppress(ConfigError, typer.BadParameter):
            parse()
            yield name


@pytest.mark.parametrize("address", VALID)
def test_valid_address_is_accepted_everywhere(address, tmp_path):
    assert list(places_that_accept(address, tmp_path)) == ["autoscaler", "client", "command", "gateway", "node"]


@pytest.mark.parametrize("address", INVALID, ids=lambda address: address[:20])
def test_invalid_address_is_refused_everywhere(address, tmp_path):
    assert list(places_that_accept(address, tmp_path)) == []


@pytest.mark.parametrize("address", VALID)
def test_join_reverses_split(address):
    assert join_address(*split_address(address)) == join_address(*split_address(f"tcp://{address}")) == address


def test_client_refuses_a_wildcard():
    with pytest.raises(ConfigError, match="needs a valid host"):
        parse_addresses("*:7400")


def test_scrape_target_has_its_ipv6_host_in_brackets():
    assert _http_address({"node": {"host": "fd00::1"}, "listen": {"http": "[::]:7403"}}) == "[fd00::1]:7403"
