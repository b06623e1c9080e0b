"""Credentials can be given as text, and no message quotes a setting that can hold a secret."""

import json
import traceback
from base64 import b64encode
from random import Random
from time import thread_time

import pytest
from typer.testing import CliRunner
from zmq.utils import z85

from kvbus import Client
from kvbus.backup.bucket_errors import diagnose
from kvbus.backup.stores import open_store
from kvbus.cli.connection import Target
from kvbus.cli.main import app
from kvbus.errors import BadRequest, ConfigError, KvbusError
from kvbus.gateway.settings import Address, Settings
from kvbus.gateway.users import Users
from kvbus.security.key_files import client_key, inline_client_key, is_inline
from kvbus.security.new_keys import make_cluster, replace_cluster_key

pytestmark = pytest.mark.tier("data")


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
        lambda text: Client(f"redis://:{text}@db"),
        lambda text: open_store(f"s3://shop:{text}@bucket/prefix", {}),
        lambda text: open_store(f"https://shop:{text}@bucket", {}),
    ],
)
def test_error_of_a_client_hides_the_secret(connect):
    for seed in range(200):
        secret, texts = forms(seed)
        for text in texts:
            try:
                connect(text).close()
            except KvbusError as error:
                assert_hidden(secret, "".join(traceback.format_exception(error)) + repr(error))


@pytest.mark.parametrize(
    ("words", "variable"),
    [
        (["--key", "TEXT", "get", "k", "--connect", "127.0.0.1:1"], "UNUSED"),
        (["get", "k", "--connect", "127.0.0.1:1"], "KVBUS_KEY"),
        (["get", "k", "--connect", "TEXT"], "UNUSED"),
        (["get", "k"], "KVBUS_CONNECT"),
        (["load", "redis://:TEXT@127.0.0.1:1/none", "--connect", "127.0.0.1:1"], "UNUSED"),
        (["restore", "s3://shop:TEXT@bucket", "--connect", "127.0.0.1:1"], "UNUSED"),
    ],
)
def test_error_of_a_command_hides_the_secret(words, variable):
    for seed in range(8):
        secret, texts = forms(seed)
        # The other forms are valid credentials.
        for text in (texts[1], texts[2], texts[4], texts[5]):
            result = CliRunner().invoke(app, [word.replace("TEXT", text) for word in words], env={variable: text})
            assert result.exit_code
            assert_hidden(secret, f"{result.output} {result.exception}")


@pytest.mark.parametrize("field", ["password", "key"])
def test_error_of_a_users_file_hides_the_secret(tmp_path, field):
    (path := tmp_path / "users.toml").touch(0o600)
    for seed in range(50):
        secret, texts = forms(seed)
        for text in (texts[1], texts[2], f"{secret} "):
            fields = {"password": "p" * 16, field: text}
            path.write_text("[shop]\n" + "".join(f"{name} = {json.dumps(each)}\n" for name, each in fields.items()))
            with pytest.raises(ConfigError) as raised:
                Users.load(path, None, lambda key: Client.from_url(URL, key=key))
            assert_hidden(secret, "".join(traceback.format_exception(raised.value)))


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
    "name", ["locks/{Tenant42}/orders/0f8fad5b-d9cb-469f-a165-70867728950e", "password=1&a://b:c@d"]
)
def test_other_errors_quote_their_names(name):
    assert str(KvbusError(f"{name} is locked")) == f"{name} is locked"


def test_missing_credentials_file_is_named(tmp_path):
    path = tmp_path / "Documents/R&D/kvbus/credentials/shop.key"
    with pytest.raises(ConfigError) as raised:
        Client.from_url(URL, key=path)
    assert str(path) in str(raised.value)


def raised_by(call):
    try:
        call()
    except KvbusError as error:
        return str(error)
    raise AssertionError("the call has not failed")


@pytest.mark.parametrize(
    "message_for",
    [
        lambda text: BadRequest(f"{text} is wrong; correct it").message,
        lambda text: raised_by(lambda: inline_client_key(f"a{text}b secret = ")),
        lambda text: raised_by(lambda: Client.from_url(f"kvbus://{text}@")),
        lambda text: raised_by(lambda: Client.from_url(URL, key=text)),
        lambda text: diagnose(OSError(f"non-2xx status code: 400 {text}")).message,
    ],
)
def test_errors_are_short_and_take_linear_time(message_for):
    units = ["x", "A", " ", "\\n", "://", "secret = ", "<Code>", "password=", "{A"]
    random = Random(0)
    for unit in [*units, *("".join(random.sample(units, 2)) for _ in range(10))]:
        costs = []
        for size in (5_000, 160_000):
            started_at = thread_time()
            assert len(message_for(unit * (size // len(unit)))) <= 4001
            costs.append(thread_time() - started_at)
        # A quadratic cost would grow by a factor of 1,024, and take seconds.
        assert costs[1] < 128 * max(costs[0], 0.002), unit


def test_clipped_message_keeps_its_advice():
    assert str(BadRequest(f"{'x' * 100_000} is wrong; correct it")).endswith("x is wrong; correct it")


def test_keygen_names_the_option_when_it_finds_no_credentials(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    result = CliRunner().invoke(app, ["keygen", "shop"], env={"KVBUS_DIR": str(tmp_path / "kv")})
    assert (result.exit_code, "--keys" in result.output) == (1, True)
