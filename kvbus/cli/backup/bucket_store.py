"""A store for backups in an S3 bucket, through the optional package obstore."""

from __future__ import annotations

from collections.abc import Generator, Iterator, Mapping
from contextlib import contextmanager, suppress
from datetime import timedelta

from obstore.exceptions import BaseError
from obstore.store import S3Store

from kvbus.errors import ConfigError

_REQUIRED = ("AWS_ENDPOINT_URL", "AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY")
"""The environment variables that must be set.

Without credentials, obstore would wait for a cloud metadata service. Without an endpoint, it would assume AWS.
"""
_RETRIES, _RETRY_SECONDS = 5, 60


class BucketStore:
    """A :class:`kvbus.cli.backup.stores.FileStore` under an ``s3://BUCKET/PREFIX`` URL."""

    def __init__(self, url: str, environment: Mapping[str, str]) -> None:
        if missing := [name for name in _REQUIRED if not environment.get(name)]:
            raise ConfigError(f"s3:// needs an explicit endpoint and credentials; set {', '.join(missing)}")
        endpoint, key_id, secret = (environment[name] for name in _REQUIRED)
        bucket, _, prefix = url.removeprefix("s3://").partition("/")
        if not bucket:
            raise ConfigError(f"{url} names no bucket; use s3://BUCKET/PREFIX")
        if not endpoint.startswith(("http://", "https://")):
            raise ConfigError("AWS_ENDPOINT_URL must start with https:// or http://")
        self._place = f"{url} at {endpoint}"
        with self._one_line_errors():
            # obstore reads AWS_REGION and AWS_SESSION_TOKEN itself.
            self._store = S3Store(
                bucket,
                prefix=prefix.strip("/") or None,
                endpoint=endpoint,
                access_key_id=key_id,
                secret_access_key=secret,
                client_options={"allow_http": endpoint.startswith("http://")},
                retry_config={"max_retries": _RETRIES, "retry_timeout": timedelta(seconds=_RETRY_SECONDS)},
            )

    def write(self, folder: str, name: str, data: bytes) -> None:
        with self._one_line_errors():
            self._store.put(f"{folder}/{name}", data, use_multipart=False)

    def sync(self, folder: str) -> None:
        """Do nothing, because S3 acknowledges only durable writes."""

    def read(self, folder: str, name: str) -> bytes:
        with self._one_line_errors(may_be_missing=True):
            return bytes(self._store.get(f"{folder}/{name}").bytes())

    def files(self, folder: str) -> Iterator[tuple[str, float]]:
        with self._one_line_errors():
            for chunk in self._store.list(folder):  # pyright: ignore[reportUnknownMemberType]
                for entry in chunk:
                    yield entry["path"].removeprefix(f"{folder}/"), entry["last_modified"].timestamp()

    def delete(self, folder: str, name: str) -> None:
        with self._one_line_errors(), suppress(FileNotFoundError):
            self._store.delete(f"{folder}/{name}")

    @contextmanager
    def _one_line_errors(self, *, may_be_missing: bool = False) -> Generator[None]:
        try:
            yield
        except (BaseError, FileNotFoundError, ValueError) as error:
            if may_be_missing and isinstance(error, FileNotFoundError):
                raise
            cause = str(error).partition("\n\nDebug source")[0]
            raise ConfigError(f"{self._place}: {cause}; check the endpoint, the bucket and the credentials") from error
