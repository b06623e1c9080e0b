"""Credentials can be given as text, and no message shows a secret, whichever setting it was put into."""

import inspect
import traceback
from base64 import b64encode
from random import Random

import pytest
from typer.testing import CliRunner
from zmq.utils import z85

from kvbus import Client
from kvbus.cli.connection import Target
from kvbus.cli.main import app
from kvbus.errors import KvbusError, without_secrets
from kvbus.gateway.settings import Address, Settings
from kvbus.security.key_files import client_key, inline_client_key, is_inline
from kvbus.security.new_keys import make_cluster, replace_cluster_key

URL = "kvbus://127.0.0.1:1"


def forms(seed):
    """Return a secret key, and the texts in which a user may pass it."""
    random = Random(seed)
    server, public, secret = (z85.encode(random.randbytes(32)).decode() for _ in range(3))
    text = f'# The secret credentials of shop.\nserver = "{server}"\npublic = "{public}"\nsecret = "{secret}"\n'
    return secret, [text, text.replace('"', ""), text[:-8], text.replace("\n", " "), secret, f'secret="{secret}"']


def assert_hidden(secret, shown):
    shown = "".join(shown.replace("│", "").split())
    assert not [part for start in range(len(secret) - 12) if (part := secret[start : start + 12]) in shown], shown


@pytest.mark.parametrize("line_break", ["\n", "\r\n", " ", "\\n", "\n\n  "])
def test_text_gives_the_same_credentials_as_its_file(tmp_path, line_break):
    make_cluster(tmp_path)
    replace_cluster_key(tmp_path)
    text = (tmp_path / "admin.key").read_text(encoding="utf-8").replace("\n", line_break)
    assert is_inline(text)
    assert not is_inline(str(tmp_path / "secret=admin.key"))
    assert inline_client_key(text) == client_key(tmp_path / "admin.key")


@pytest.mark.parametrize(
    "connect",
    [
        lambda text: Client.from_url(URL, key=text),
        lambda text: Client.from_url(URL, key=f"keys/{text}"),
        Client.from_url,
        lambda text: Client.from_url(f"{URL}?key={text}"),
        lambda text: Client.from_url(f"kvbus://shop:{text}@db"),
        Client,
    ],
)
def test_error_of_a_client_hides_the_secret(connect):
    for seed in range(100):
        secret, texts = forms(seed)
        for text in texts:
            try:
                connect(text).close()
            except KvbusError as error:
                assert_hidden(secret, "".join(traceback.format_exception(error)) + repr(error))


@pytest.mark.parametrize(
    "words",
    [
        ["--key", "TEXT", "get", "k", "--connect", "TEXT"],
        ["get", "k", "--dir", "TEXT"],
        ["get", "k", "--deadline-ms", "TEXT"],
        ["check-config", "TEXT"],
        ["keygen", "shop", "--keys", "TEXT"],
        ["gateway", "--http", "127.0.0.1:0", "--connect", "127.0.0.1:1", "--users", "TEXT"],
    ],
)
def test_error_of_a_command_hides_the_secret(words):
    secret, texts = forms(0)
    for text in texts:
        result = CliRunner().invoke(app, [word.replace("TEXT", text) for word in words])
        assert result.exit_code
        assert_hidden(secret, result.output)


@pytest.mark.kvbus(mode="sim", nodes=1)
@pytest.mark.parametrize("option", ["keyspace", "cl", "r", "deadline_ms", "ttl_ms", "ctx"])
def test_error_of_a_call_hides_the_secret(kvbus_cluster, option):
    secret, texts = forms(0)
    for text in texts:
        with pytest.raises((KvbusError, TypeError)) as raised:
            kvbus_cluster.client().put("k", "v", **{option: text})
        assert_hidden(secret, "".join(traceback.format_exception(raised.value)) + repr(vars(raised.value)))


@pytest.mark.parametrize("setting", inspect.signature(Client).parameters)
def test_every_setting_of_a_client_hides_the_secret(setting):
    secret, texts = forms(0)
    for text in texts:
        try:
            with Client(**{"addresses": "127.0.0.1:1", setting: text}) as client:
                assert_hidden(secret, repr(client))
        except (KvbusError, TypeError, ValueError) as error:
            assert_hidden(secret, "".join(traceback.format_exception(error)))


def test_file_in_base64_is_hidden():
    encoded = b64encode(forms(0)[1][0].encode()).decode()
    with pytest.raises(KvbusError) as raised:
        Client.from_url(URL, key=encoded)
    assert_hidden(encoded[-80:], "".join(traceback.format_exception(raised.value)))


def test_repr_hides_the_secret():
    secret, (text, *_) = forms(0)
    settings = Settings(["n1"], http=Address("127.0.0.1", 0), key=text)
    assert_hidden(secret, repr([inline_client_key(text), settings, Target("n1", None, text)]))


@pytest.mark.parametrize(
    "message",
    [
        "there is no file /srv/Anna/projects/shop/deployment/keys/shop.key; copy it there",
        "'kvbus://[::1]:7400,Db2:7400/carts?routing=x' may contain only nodes",
        "keys/cluster.key: secret must be a key of 40 characters",
        'add a table such as [shop] password = "…"',
    ],
)
def test_other_messages_are_unchanged(message):
    assert without_secrets(message) == message


def test_keygen_names_the_option_when_it_finds_no_credentials(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    result = CliRunner().invoke(app, ["keygen", "shop"], env={"KVBUS_DIR": str(tmp_path / "kv")})
    assert (result.exit_code, "--keys" in result.output) == (1, True)
