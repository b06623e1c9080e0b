"""Backups in S3, against a fake server on loopback."""

import asyncio
import os
from base64 import b64encode
from concurrent.futures import ThreadPoolExecutor
from hashlib import sha256
from shutil import which
from threading import Event
from time import time

import pytest

from kvbus.backup.bucket_errors import ExpiredCredentials
from kvbus.backup.driver import Driver
from kvbus.backup.repository import Repository
from kvbus.backup.steps import Store, single
from kvbus.backup.stores import open_store
from kvbus.cli.backup.create import apply_keep
from kvbus.errors import ConfigError
from tests.fake_bucket import FakeS3, private_tls
from tests.live.threads import serving
from tests.unit.cli.stored_backups import store as store_backup

URL = "s3://bucket/kv"
NO_ACCESS_KEY = {"AWS_ACCESS_KEY_ID": None, "AWS_SECRET_ACCESS_KEY": None}
SLOW_DOWN = 503, "SlowDown", "Please reduce your request rate."


@pytest.fixture(autouse=True)
def short_backoff(monkeypatch):
    for name, value in (("FIRST_BACKOFF_SECONDS", 0.001), ("_QUICK_RETRIES", 0)):
        monkeypatch.setattr(f"kvbus.backup.bucket_store.{name}", value)


@pytest.fixture
def connect(monkeypatch):
    """Return a function that opens the store with the process's environment, as the commands do."""

    def connect(server, url=URL, **variables):
        for name in [name for name in os.environ if name.startswith("AWS_") or name.lower().endswith("_proxy")]:
            monkeypatch.delenv(name)
        for name, value in server.environment(**variables).items():
            monkeypatch.setenv(name, value)
        before = dict(os.environ)
        store = open_store(url, os.environ)
        assert dict(os.environ) == before
        return store

    return connect


@pytest.fixture
def s3():
    with serving(FakeS3()) as server:
        yield server


@pytest.fixture
def tls_s3(tmp_path):
    if which("openssl") is None:
        pytest.skip("there is no openssl: install it (Debian: openssl)")
    with serving(FakeS3(private_tls(tmp_path))) as server:
        yield server


def names(store):
    return [name for name, _ in store.files("objects")]


def test_time_of_a_single_file_is_read_from_the_store(s3, connect):
    store = connect(s3)
    store.write("objects", "a", b"data")
    assert store.changed_at("objects", "a") == pytest.approx(time(), abs=60)
    assert store.changed_at("objects", "missing") is None


def test_files_are_written_read_listed_and_deleted_without_bulk_deletes(s3, connect):
    store = connect(s3)
    store.write("objects", "a", b"data")
    assert (s3.objects, store.read("objects", "a", 4), names(store)) == ({"kv/objects/a": b"data"}, b"data", ["a"])
    assert store.read("objects", "a", 3) is None
    store.delete("objects", "a")
    with pytest.raises(FileNotFoundError):
        store.read("objects", "a", 4)


@pytest.mark.parametrize("refusal", [SLOW_DOWN, (429, "TooManyRequests", "Wait"), (400, "RequestTimeout", "Idle")])
def test_every_request_outlasts_repeated_transient_failures(s3, connect, refusal):
    s3.refuse = lambda request: refusal if len(s3.requests) % 8 else None
    store = connect(s3)
    store.write("objects", "a", b"data")
    assert (store.read("objects", "a", 4), names(store)) == (b"data", ["a"])
    store.delete("objects", "a")
    assert s3.objects == {}


@pytest.mark.parametrize(("code", "is_final"), [("ExpiredToken", True), ("AccessDenied", False)])
def test_only_an_expired_token_needs_a_restart(s3, connect, code, is_final):
    s3.refuse = lambda request: (400, code, "Refused.")
    with pytest.raises(ConfigError, match=code) as raised:
        connect(s3, AWS_SESSION_TOKEN="temporary").write("objects", "a", b"data")
    assert isinstance(raised.value, ExpiredCredentials) is is_final


def test_retries_end_at_the_time_limit(s3, connect, monkeypatch):
    monkeypatch.setattr("kvbus.backup.bucket_store.RETRY_SECONDS", 0.05)
    s3.refuse = lambda request: SLOW_DOWN
    with pytest.raises(ConfigError, match="503 SlowDown: Please reduce your request rate; try again later"):
        names(connect(s3))


def test_cancel_ends_the_retries_of_another_thread(s3, connect):
    refused = Event()
    s3.refuse = lambda request: refused.set() or SLOW_DOWN
    store = connect(s3)
    with ThreadPoolExecutor() as pool:
        writing = pool.submit(store.write, "objects", "a", b"data")
        refused.wait()
        store.cancel()
        assert "SlowDown" in str(writing.exception())


def test_an_interrupted_backup_does_not_wait_for_its_retries(s3, connect, monkeypatch):
    monkeypatch.setattr("kvbus.backup.bucket_store.FIRST_BACKOFF_SECONDS", 2)
    monkeypatch.setattr("kvbus.backup.bucket_store.RETRY_SECONDS", 3)
    refused = Event()
    s3.refuse = lambda request: refused.set() or SLOW_DOWN
    connect(s3)

    async def back_up():
        async with Driver(None, Repository(URL)) as driver:
            await driver.run(single(Store(b"page")))

    async def interrupt():
        task = asyncio.create_task(back_up())
        await asyncio.to_thread(refused.wait)
        task.cancel()

    asyncio.run(interrupt())
    assert len(s3.requests) == 1


def test_a_dropped_connection_is_retried_only_after_the_endpoint_has_responded(s3, connect):
    def drop_all_but_every_fourth(request):
        if len(s3.requests) % 4:
            raise ConnectionResetError

    s3.refuse = drop_all_but_every_fourth
    store = connect(s3)
    for _ in range(3):
        with pytest.raises(ConfigError, match=f"GET {s3.url}/bucket failed: .*; check the endpoint and the network"):
            names(store)
    assert (names(store), names(store), len(s3.requests)) == ([], [], 8)


def test_denied_access_is_not_retried(s3, connect):
    s3.refuse = lambda request: (403, "AccessDenied", "Access Denied")
    with pytest.raises(ConfigError, match="403 AccessDenied: Access Denied; check the endpoint, the bucket and the"):
        connect(s3).write("objects", "a", b"data")
    assert len(s3.requests) == 1


def test_uploads_have_the_checksum_that_object_lock_requires(s3, connect):
    connect(s3).write("objects", "a", b"data")
    assert s3.requests[0].headers["x-amz-checksum-sha256"] == b64encode(sha256(b"data").digest()).decode()


@pytest.mark.parametrize("status", [400, 501])
def test_a_store_that_rejects_checksums_gets_none(s3, connect, status):
    s3.refuse = lambda request: "x-amz-checksum-sha256" in request.headers and (status, "Invalid", "Unsupported header")
    store = connect(s3)
    for name in "ab":
        store.write("objects", name, b"data")
    assert (len(s3.objects), len(s3.requests)) == (2, 3)


def keep_the_second_of_two_backups():
    repository = Repository(URL)
    old, new = (store_backup(repository, taken_at_ms, b"value") for taken_at_ms in (1000, 2000))
    assert apply_keep(repository, 1, new, [old.name], new.keyspaces).deleted == [old.name]
    assert repository.names() == [new.name]


@pytest.mark.parametrize(("version_id", "is_versioned"), [(None, False), ("null", False), ("3HL4kqtJ", True)])
def test_keep_reports_that_a_versioned_bucket_frees_no_space(s3, connect, capsys, version_id, is_versioned):
    s3.version_id = version_id
    connect(s3)
    keep_the_second_of_two_backups()
    assert ("lifecycle rule" in capsys.readouterr().err) is is_versioned


def test_a_refused_deletion_names_the_complete_backup(s3, connect):
    s3.refuse = lambda request: request.method == "DELETE" and (403, "AccessDenied", "Access Denied")
    connect(s3)
    with pytest.raises(ConfigError, match=r"backup 19700101T000002\.000Z is complete, but --keep .*AccessDenied"):
        keep_the_second_of_two_backups()


@pytest.mark.parametrize(
    ("refusal", "advice"),
    [
        ((400, "Malformed", "the region 'us-east-1' is wrong; expecting 'eu-west-1'"), "set AWS_REGION=eu-west-1"),
        ((301, "PermanentRedirect", "Use the specified endpoint"), "set AWS_ENDPOINT_URL and AWS_REGION"),
        ((403, "RequestTimeTooSkewed", "The difference is too large"), "correct this machine's clock"),
    ],
)
def test_a_refusal_names_its_remedy(s3, connect, refusal, advice):
    s3.refuse = lambda request: refusal
    with pytest.raises(ConfigError, match=advice):
        names(connect(s3))


def test_an_error_names_the_endpoint_that_was_used(s3, connect):
    with serving(FakeS3()) as specific, pytest.raises(ConfigError, match=f"at {specific.url}: .*NoSuchBucket"):
        names(connect(s3, "s3://other", AWS_ENDPOINT_URL_S3=specific.url))
    assert s3.requests == []


def test_whitespace_around_variables_and_empty_variables_are_ignored(s3, connect):
    padded = {"AWS_ACCESS_KEY_ID": "\ufeffid\n", "AWS_ENDPOINT_URL": f"{s3.url} ", "AWS_REGION": "here\r"}
    names(connect(s3, **padded, AWS_SESSION_TOKEN="", AWS_ENDPOINT_URL_S3=""))
    (request,) = s3.requests
    assert (request.key_id, request.region, "x-amz-security-token" in request.headers) == ("id", "here", False)


def test_other_variables_reach_the_library(s3, connect):
    connect(s3, AWS_SERVER_SIDE_ENCRYPTION="aws:kms\n").write("objects", "a", b"data")
    assert s3.requests[0].headers["x-amz-server-side-encryption"] == "aws:kms"


def test_a_panic_of_the_library_becomes_an_error(s3, connect):
    with pytest.raises(ConfigError, match="check the endpoint, the bucket and the credentials"):
        names(connect(s3, AWS_TOKEN="a\nb"))


def test_an_untrusted_certificate_is_named(tls_s3, connect):
    with pytest.raises(ConfigError, match=r"certificate was rejected \(UnknownIssuer\).*AWS_CA_BUNDLE"):
        names(connect(tls_s3))


def test_a_server_without_tls_is_named(s3, connect):
    with pytest.raises(ConfigError, match="does not use TLS"):
        names(connect(s3, AWS_ENDPOINT_URL=s3.url.replace("http:", "https:")))


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_a_private_certificate_authority_can_be_trusted(tls_s3, connect, tmp_path, encoding):
    bundle = tmp_path / "bundle.pem"
    bundle.write_text((tmp_path / "ca.crt").read_text(), encoding=encoding, newline="\r\n")
    assert names(connect(tls_s3, AWS_CA_BUNDLE=bundle)) == []


def test_a_web_identity_token_is_exchanged_for_credentials(tls_s3, connect, tmp_path):
    (tmp_path / "token").write_text("secret-jwt")
    identity = {"AWS_WEB_IDENTITY_TOKEN_FILE": tmp_path / "token", "AWS_ROLE_ARN": "arn:role"}
    variables = {**NO_ACCESS_KEY, **identity, "AWS_CA_BUNDLE": tmp_path / "ca.crt"}
    names(connect(tls_s3, **variables))
    exchange, listing = tls_s3.requests
    assert (exchange.query["WebIdentityToken"], exchange.query["RoleArn"]) == ("secret-jwt", "arn:role")
    assert (listing.key_id, listing.headers["x-amz-security-token"]) == ("role", "t")

    tls_s3.refuse = lambda request: (400, "InvalidIdentityToken", "The token has expired")
    with pytest.raises(ConfigError, match="request to STS failed with 400 InvalidIdentityToken") as raised:
        names(connect(tls_s3, **variables))
    assert "secret-jwt" not in str(raised.value)


@pytest.mark.parametrize("code", ["Throttling", "RequestLimitExceeded", "IDPCommunicationError"])
def test_a_transient_failure_of_sts_is_repeated(tls_s3, connect, tmp_path, code):
    (tmp_path / "token").write_text("secret-jwt")
    identity = {"AWS_WEB_IDENTITY_TOKEN_FILE": tmp_path / "token", "AWS_ROLE_ARN": "arn:role"}
    tls_s3.refuse = lambda request: (400, code, "Try again") if len(tls_s3.requests) == 1 else None
    assert names(connect(tls_s3, **NO_ACCESS_KEY, **identity, AWS_CA_BUNDLE=tmp_path / "ca.crt")) == []
    assert ["WebIdentityToken" in each.query for each in tls_s3.requests] == [True, True, False]


@pytest.mark.parametrize("token", ["pod-token", ""])
def test_container_credentials_are_used_with_or_without_a_token(s3, connect, tmp_path, token):
    (tmp_path / "token").write_text(token)
    store = connect(
        s3,
        AWS_ACCESS_KEY_ID="",
        AWS_SECRET_ACCESS_KEY="",
        AWS_CONTAINER_CREDENTIALS_FULL_URI=f"{s3.url}/credentials",
        AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE=tmp_path / "token" if token else None,
    )
    names(store)
    fetch, listing = s3.requests
    assert (fetch.path, fetch.headers["authorization"], listing.key_id) == ("/credentials", token, "pod")
