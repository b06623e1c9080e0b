"""A store for backups in an S3 bucket, through the optional package obstore."""

from __future__ import annotations

import os
from collections.abc import Callable, Generator, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from datetime import timedelta
from threading import Event
from time import monotonic
from typing import TYPE_CHECKING

from obstore.exceptions import BaseError
from obstore.store import S3Store

from kvbus.backup.bucket_errors import ExpiredCredentials, Failure, diagnose
from kvbus.backup.bucket_settings import BucketSettings, bucket_settings
from kvbus.errors import ConfigError

if TYPE_CHECKING:
    from obstore import ObjectMeta
    from obstore.store import ClientConfig, S3Config


RETRY_SECONDS = 300.0
"""The time for which a request is retried after a transient failure."""
FIRST_BACKOFF_SECONDS, _MAX_BACKOFF_SECONDS = 1.0, 15.0
_LISTED_FILES = 1000
_QUICK_RETRIES, _QUICK_RETRY_SECONDS = 3, 10
"""obstore's own retries. They are brief, because obstore also retries permanent failures and cannot be cancelled."""


class BucketError(ConfigError):
    """A request to S3 has failed."""

    def __init__(self, location: str, failure: Failure) -> None:
        super().__init__(f"{location}: {failure.message}")
        self.status = failure.status


class BucketStore:
    """A :class:`kvbus.backup.stores.FileStore` under an ``s3://BUCKET/PREFIX`` URL."""

    def __init__(self, url: str, environment: Mapping[str, str]) -> None:
        settings = bucket_settings(url, environment)
        self.is_versioned = False
        self._location = f"{url} at {settings.endpoint}"
        self._has_responded, self._has_fixed_credentials = False, settings.has_fixed_credentials
        self._cancelled = Event()
        # Object Lock requires a checksum with each upload, but some other stores reject the header.
        checksum = settings.variables.get("AWS_CHECKSUM_ALGORITHM", "sha256")
        try:
            with _only_aws_variables(settings.variables):
                self._store = _connect(settings, {})
                self._uploader = _connect(settings, {"checksum_algorithm": checksum})
        except (BaseError, ValueError) as error:
            raise BucketError(self._location, diagnose(error)) from error

    def write(self, folder: str, name: str, data: bytes) -> None:
        uploader = self._uploader
        try:
            self._upload(uploader, f"{folder}/{name}", data)
        except BucketError as error:
            if uploader is self._store or error.status not in (400, 501):
                raise
            try:
                # The request's signature still covers the SHA-256 of the data.
                self._upload(self._store, f"{folder}/{name}", data)
            except BucketError as second:
                raise (second if "x-amz-checksum" in str(error).lower() else error) from None
            self._uploader = self._store

    def sync(self, folder: str) -> None:
        """Do nothing, because S3 acknowledges only durable writes."""

    def read(self, folder: str, name: str, max_bytes: int) -> bytes | None:
        def download() -> bytes | None:
            response = self._store.get(f"{folder}/{name}")
            return bytes(response.bytes()) if response.meta["size"] <= max_bytes else None

        return self._request(download, may_be_missing=True)

    def files(self, folder: str) -> Iterator[tuple[str, float]]:
        chunks: Iterator[Sequence[ObjectMeta]] | None = None
        last: str | None = None

        def next_chunk() -> Sequence[ObjectMeta]:
            nonlocal chunks
            # A listing that has failed cannot continue, so a retry begins another one after the last file.
            current, chunks = chunks or self._store.list(folder, offset=last, chunk_size=_LISTED_FILES), None  # pyright: ignore[reportUnknownMemberType]
            chunk = next(current, ())
            chunks = current
            return chunk

        while entries := self._request(next_chunk):
            last = entries[-1]["path"]
            for entry in entries:
                yield entry["path"].removeprefix(f"{folder}/"), entry["last_modified"].timestamp()

    def folders(self, folder: str) -> list[str]:
        listing = self._request(lambda: self._store.list_with_delimiter(folder))  # pyright: ignore[reportUnknownMemberType]
        return [path.removeprefix(f"{folder}/") for path in listing["common_prefixes"]]

    def changed_at(self, folder: str, name: str) -> float | None:
        try:
            entry = self._request(lambda: self._store.head(f"{folder}/{name}"), may_be_missing=True)
        except FileNotFoundError:
            return None
        return entry["last_modified"].timestamp()

    def delete(self, folder: str, name: str) -> None:
        with suppress(FileNotFoundError):
            self._request(lambda: self._store.delete(f"{folder}/{name}"), may_be_missing=True)

    def cancel(self) -> None:
        self._cancelled.set()

    def _upload(self, store: S3Store, path: str, data: bytes) -> None:
        result = self._request(lambda: store.put(path, data, use_multipart=False))
        self.is_versioned = result["version"] not in (None, "null")

    def _request[T](self, send: Callable[[], T], *, may_be_missing: bool = False) -> T:
        """Send a request, and retry it with exponential backoff. All requests of this class are idempotent."""
        deadline, backoff = monotonic() + RETRY_SECONDS, FIRST_BACKOFF_SECONDS
        while True:
            try:
                result = send()
            except (BaseError, FileNotFoundError, ValueError) as error:
                if may_be_missing and isinstance(error, FileNotFoundError):
                    raise
                failure = diagnose(error)
                if failure.has_expired_token and self._has_fixed_credentials:
                    raise ExpiredCredentials(f"{self._location}: {failure.message}") from error
                self._has_responded |= bool(failure.status)
                # An endpoint that has never responded is probably mistyped, so the user should not wait for minutes.
                may_retry = failure.is_transient and self._has_responded and monotonic() + backoff < deadline
                if not may_retry or self._cancelled.wait(backoff):
                    raise BucketError(self._location, failure) from error
                backoff = min(2 * backoff, _MAX_BACKOFF_SECONDS)
            except BaseException as error:
                # A Rust panic is not an Exception, and its class cannot be imported.
                if type(error).__name__ != "PanicException":
                    raise
                raise BucketError(self._location, diagnose(error)) from error
            else:
                self._has_responded = True
                return result


def _connect(settings: BucketSettings, config: S3Config) -> S3Store:
    options: ClientConfig = {"allow_http": settings.endpoint.startswith("http://")}
    if settings.certificates is not None:
        options["root_certificate"] = settings.certificates
    return S3Store(
        settings.bucket,
        prefix=settings.prefix or None,
        # Files are deleted one at a time anyway, and some stores lack the request for bulk deletes.
        config={**config, "disable_bulk_delete": True},
        client_options=options,
        retry_config={"max_retries": _QUICK_RETRIES, "retry_timeout": timedelta(seconds=_QUICK_RETRY_SECONDS)},
    )


@contextmanager
def _only_aws_variables(variables: Mapping[str, str]) -> Generator[None]:
    """Replace the ``AWS_`` variables of the process for a block.

    obstore always reads them when it creates a store, and its arguments cannot unset one.
    """
    saved = _replace_aws_variables(variables)
    try:
        yield
    finally:
        _replace_aws_variables(saved)


def _replace_aws_variables(variables: Mapping[str, str]) -> dict[str, str]:
    previous = {name: os.environ.pop(name) for name in list(os.environ) if name.startswith("AWS_")}
    os.environ.update(variables)
    return previous
