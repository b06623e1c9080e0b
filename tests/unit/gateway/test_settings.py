"""The gateway's options and its users file."""

import asyncio
import sys
from pathlib import Path

import pytest
from ruamel.yaml import YAML
from typer.main import get_command

from kvbus.cli.main import app
from kvbus.client.aio.client import AsyncClient
from kvbus.errors import ConfigError
from kvbus.gateway.listeners import bound_address, listen, tls_context
from kvbus.gateway.server import running
from kvbus.gateway.settings import Address, Settings, parse_databases
from kvbus.gateway.users import Users
from tests.tidy.tree import CHECKOUT

PASSWORD = "0123456789abcdef"


def load(tmp_path, text, encoding="utf-8", mode=0o600):
    path = tmp_path / "users.toml"
    path.write_text(text, encoding=encoding)
    path.chmod(mode)
    return Users.load(path, None, lambda key: AsyncClient("127.0.0.1:7400", key=key))


@pytest.mark.parametrize("text", ["8080", ":8080", "LocalHost:8080", "127.0.0.2:8080", "[::1]:8080"])
def test_loopback_needs_no_tls_or_passwords(text):
    assert Settings((), http=Address.parse(text, "--http")).http.port == 8080


@pytest.mark.parametrize("text", ["*:1", "0.0.0.0:1", "[::]:1", "10.0.0.1:1", "localhost.example:1"])
@pytest.mark.parametrize("protocol", ["redis", "http"])
def test_other_addresses_need_tls_and_passwords_or_insecure(text, protocol):
    exposed = {protocol: Address.parse(text, protocol)}
    for given, missing in (("tls_cert", "--users"), ("users", "--tls-cert")):
        with pytest.raises(ConfigError, match=f"add {missing}, or accept the risk with --insecure"):
            Settings((), **exposed, **{given: Path("file")})
    Settings((), **exposed, tls_cert=Path("a"), users=Path("b"))
    Settings((), **exposed, insecure=True)


@pytest.mark.parametrize("text", ["", "host", "::1:80", "http://a:80", "a:65536", "a:²", "a:" + "9" * 5000])
def test_malformed_address_names_the_option(text):
    with pytest.raises(ConfigError, match=r"--http .* is not an address"):
        Address.parse(text, "--http")


def test_database_zero_is_the_default_keyspace_unless_given():
    assert parse_databases(["1=cache"]) == {0: "default", 1: "cache"}
    assert parse_databases(["0 = sessions"]) == {0: "sessions"}
    for wrong in (["sessions"], ["1="], ["-1=a"], ["1=a", "1=b"]):
        with pytest.raises(ConfigError, match="--db"):
            parse_databases(wrong)


def test_port_in_use_and_unusable_certificate_are_reported(tmp_path):
    with listen(Address("127.0.0.1", 0), "--http") as taken, pytest.raises(ConfigError, match="already in use"):
        listen(bound_address(taken), "--redis")
    with pytest.raises(ConfigError, match="No such file"):
        tls_context(tmp_path / "absent", None)
    with pytest.raises(ConfigError, match="PEM files"):
        tls_context(Path(__file__), None)


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_password_selects_its_user(tmp_path, encoding):
    users = load(tmp_path, f'[shop]\r\npassword = "{PASSWORD}"\r\n', encoding)
    assert users.anonymous is None
    assert {users.authenticate(PASSWORD.encode(), name).name for name in (None, b"shop", b"default")} == {"shop"}
    assert users.authenticate(PASSWORD.encode(), b"other") is None
    assert users.authenticate(b"") is None


@pytest.mark.parametrize(
    ("text", "words"),
    [
        ("", "names no user"),
        (f'password = "{PASSWORD}"', "outside a table"),
        ('[a]\npassword = "short"', "openssl rand"),
        (f'[a]\nPassword = "{PASSWORD}"', "Password is unknown"),
        (f'[a]\npassword = "{PASSWORD}"\nkey = "absent.key"', "there is no file"),
        (f'[a]\npassword = "{PASSWORD}"\n[b]\npassword = "{PASSWORD}"', "the same password"),
    ],
)
def test_mistake_in_the_users_file_is_named_without_the_password(tmp_path, text, words):
    with pytest.raises(ConfigError, match=words) as raised:
        load(tmp_path, text)
    assert PASSWORD not in str(raised.value)


def test_users_file_that_others_can_read_is_rejected(tmp_path):
    with pytest.raises(ConfigError, match="chmod 600"):
        load(tmp_path, f'[a]\npassword = "{PASSWORD}"', mode=0o644)


def test_missing_hiredis_names_the_extra(monkeypatch):
    monkeypatch.setitem(sys.modules, "hiredis", None)
    with pytest.raises(ConfigError, match=r"kvbus\[gateway\]"):
        asyncio.run(running(Settings((), redis=Address("127.0.0.1", 0))).__aenter__())


def test_compose_service_has_valid_options_and_publishes_only_on_loopback():
    service = YAML(typ="safe").load(CHECKOUT / "compose" / "compose.yaml")["services"]["gateway"]
    name, *arguments = service["command"]
    given = get_command(app).load(name).make_context(name, arguments).params
    listeners = {protocol: Address.parse(given[protocol], protocol) for protocol in ("redis", "http")}
    Settings((), **listeners, insecure=given["insecure"], hosts=given["allow_host"])
    assert (list(given["db"]), given["create"]) == (["0=redis"], True)
    assert service["ports"] == [f"127.0.0.1:{each.port}:{each.port}" for each in listeners.values()]
