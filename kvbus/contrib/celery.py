"""A result backend for Celery. Celery has no type annotations, so this adapter is kept separate."""

# pyright: reportMissingTypeStubs=false, reportUnknownMemberType=false, reportIncompatibleMethodOverride=false
# pyright: reportUnknownVariableType=false

from collections.abc import Generator, Iterator, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from functools import partial
from os import urandom
from typing import Any

from celery import VERSION, states
from celery.backends.base import KeyValueStoreBackend
from celery.canvas import maybe_signature
from celery.exceptions import ChordError
from celery.result import GroupResult, allow_join_result, result_from_tuple
from kombu.exceptions import EncodeError

from kvbus.client import Client
from kvbus.client.api.failover import ID_BYTES
from kvbus.client.api.options import to_bytes
from kvbus.client.url import parse_url
from kvbus.contrib.chords import Chord
from kvbus.contrib.expiring_values import shared_client, to_ttl_ms
from kvbus.contrib.outages import FAILOVER_SECONDS, OUTAGES, logger, through_failover
from kvbus.contrib.split_values import SplitValues
from kvbus.errors import ConfigError, Conflict, TooLarge

if VERSION < (5, 7):
    raise ConfigError("the kvbus result backend needs Celery 5.7 or later; run: pip install --upgrade celery")

_CLIENT_OPTIONS = ("key", "deadline_ms")
_read_seconds = ContextVar("kvbus_read_seconds", default=0.0)
_may_split = ContextVar("kvbus_may_split", default=True)
_write_id: ContextVar[bytes | None] = ContextVar("kvbus_write_id", default=None)
_WORKFLOW_FIELDS = ("chain", "callbacks", "chord", "group", "children", "parent_id")
"""The fields of a task's request that relate it to other tasks. The last task of a chain has only a ``parent_id``."""


@contextmanager
def _patient_reads(seconds: float | None = None) -> Generator[None]:
    """Let reads wait for a failover, or for ``seconds``, because they are part of a write or of a longer wait."""
    token = _read_seconds.set(FAILOVER_SECONDS if seconds is None else min(seconds, FAILOVER_SECONDS))
    try:
        yield
    finally:
        _read_seconds.reset(token)


class KvbusBackend(KeyValueStoreBackend):  # type: ignore[misc]
    """A Celery result backend that stores results, groups and chords in a CP keyspace.

    Celery selects it for a ``result_backend`` such as ``kvbus://db1:7400,db2:7400/jobs``. The entries ``key`` and
    ``deadline_ms`` of ``result_backend_transport_options`` are passed to :class:`kvbus.Client`. A result that exceeds
    the keyspace's value limit is stored in parts if its task belongs to a workflow, has a parent or has started other
    tasks. Any other such task fails with ``EncodeError``, unless the entry ``split_results`` is true.
    """

    implements_incr = supports_autoexpire = supports_native_join = supports_result_compression = True

    app: Any
    url: Any
    expires: Any

    @property
    def _client(self) -> Client:
        options = self.app.conf.result_backend_transport_options
        return shared_client(self.url, **{name: options[name] for name in _CLIENT_OPTIONS if name in options})

    @property
    def _values(self) -> SplitValues:
        client = self._client
        return SplitValues(client, lambda: max(client.deadline_ms / 1000, _read_seconds.get()))

    def __reduce__(self, args: tuple[Any, ...] = (), kwargs: dict[str, Any] | None = None) -> Any:
        backend: Any = super()
        return backend.__reduce__(args, {**(kwargs or {}), "url": self.url, "expires": self.expires})

    def as_uri(self, include_password: bool = False) -> str:
        """Return the URL. Celery's own method cannot parse one with several nodes.

        Args:
            include_password: Ignored, because the URL cannot contain a password.
        """
        url: str = self.url
        try:
            parse_url(url)
        except ConfigError:
            # Celery prints the result before it uses the backend, and an invalid URL may contain a secret.
            return "kvbus://"
        return url

    def get(self, key: bytes) -> bytes | None:
        """Return a value, or None if there is none.

        Args:
            key: The key.
        """
        return self.mget([key])[0]

    def mget(self, keys: Sequence[bytes]) -> list[bytes | None]:
        """Return the value of each key, or None if it has none.

        Args:
            keys: The keys.

        Raises:
            ConfigError: The keyspace is not a CP keyspace.
        """
        return self._values.get_many(keys)

    def set(self, key: bytes, value: str | bytes) -> None:
        """Store a value until ``result_expires``.

        Args:
            key: The key.
            value: The value.

        Raises:
            EncodeError: A task's result is too large and may not be split. Celery then records a failure.
        """
        try:
            stored, ttl_ms = to_bytes(value, "value"), _ttl_ms(self.expires)
            self._values.set(key, stored, ttl_ms, may_split=_may_split.get(), write_id=_write_id.get())
        except TooLarge as error:
            advice = "to store it in parts, set split_results in result_backend_transport_options"
            raise EncodeError(f"kvbus cannot store the result: {error}; {advice}") from error

    def delete(self, key: bytes) -> None:
        """Delete a value.

        Args:
            key: The key.
        """
        self._values.delete(key, _write_id.get())

    def incr(self, key: bytes) -> int:
        """Increment a counter of Celery's own chord step, and return the count.

        Args:
            key: The key of the chord's counter.
        """
        write_id, ttl_ms = urandom(ID_BYTES), _ttl_ms(self.expires)
        return through_failover(lambda: self._client.incr(key, id=write_id, ttl_ms=ttl_ms))

    def expire(self, key: bytes, value: float | None) -> None:
        """Set a value's TTL.

        Args:
            key: The key.
            value: The TTL in seconds. None and 0 leave it unchanged.
        """
        if ttl_ms := _ttl_ms(value):
            self._values.touch(key, ttl_ms)

    def exception_safe_to_retry(self, exc: Exception) -> bool:
        """Return whether ``result_backend_always_retry`` repeats a call that has failed with an error.

        Args:
            exc: The error.
        """
        return isinstance(exc, (*OUTAGES, Conflict))

    def _ensure_retryable(self, *args: Any, **kwargs: Any) -> Any:
        """Give all attempts of a call's one write the same id, so that a delayed attempt cannot undo a later write."""
        backend: Any = super()
        with _write_id.set(urandom(ID_BYTES)):
            return backend._ensure_retryable(*args, **kwargs)

    def wait_for(self, task_id: str, timeout: float | None = None, *args: Any, **kwargs: Any) -> Any:
        """Wait for a task's result. An outage ends the wait only if it lasts for ``timeout`` or for a minute."""
        backend: Any = super()
        with _patient_reads(timeout):
            meta = backend.wait_for(task_id, timeout, *args, **kwargs)
            # As with Redis, a failure of an earlier task is raised instead of the ``ChordError`` that it has caused.
            if meta["status"] in states.PROPAGATE_STATES and (check_parents := kwargs.get("on_interval")):
                check_parents()
        return meta

    def get_many(self, task_ids: Any, timeout: float | None = None, *args: Any, **kwargs: Any) -> Iterator[Any]:
        """Yield the results of tasks as they arrive. An outage is handled as in :meth:`wait_for`."""
        backend: Any = super()
        results = backend.get_many(task_ids, timeout, *args, **kwargs)
        yield from iter(partial(_patient_reads(timeout)(next), results, None), None)

    @_patient_reads()
    def mark_as_failure(self, *args: Any, **kwargs: Any) -> Any:
        """Record the failure of a task and of the tasks that follow it."""
        backend: Any = super()
        return backend.mark_as_failure(*args, **kwargs)

    @_patient_reads()
    def _store_result(self, task_id: str, result: Any, state: str, *args: Any, **kwargs: Any) -> Any:
        backend: Any = super()
        is_in_workflow = any(getattr(kwargs.get("request"), name, None) for name in _WORKFLOW_FIELDS)
        is_requested = self.app.conf.result_backend_transport_options.get("split_results")
        token = _may_split.set(bool(is_requested or is_in_workflow or state != states.SUCCESS))
        try:
            return backend._store_result(task_id, result, state, *args, **kwargs)
        finally:
            _may_split.reset(token)

    @_patient_reads()
    def _apply_chord_incr(self, header_result_args: Any, body: Any, **kwargs: Any) -> None:
        backend: Any = super()
        group_id, results = header_result_args[0], list(header_result_args[1])
        is_nested = any(isinstance(each, GroupResult) for each in results)
        header = self.app.GroupResult(group_id, results)
        self._chord(group_id).begin(self._to_bytes(header.as_tuple()) if is_nested else None)
        backend._apply_chord_incr((group_id, results), body, **kwargs)

    def set_chord_size(self, group_id: str, chord_size: int) -> None:
        """Record the number of tasks that a chord waits for."""
        self._chord(group_id).set_size(chord_size)

    def add_to_chord(self, chord_id: str, result: Any) -> None:
        """Make a running chord wait for one more task."""
        self._chord(chord_id).add_task()

    @_patient_reads()
    def on_chord_part_return(self, request: Any, state: str, result: Any, **kwargs: Any) -> Any:
        """Record the result of a header's task, and start the chord's body after the last one."""
        backend: Any = super()
        if not (request.group and request.id):
            return None
        chord = self._chord(request.group)
        if not chord.is_known():
            # Celery's own step reports that the chord has expired.
            return backend.on_chord_part_return(request, state, result, **kwargs)
        encoded = self._to_bytes([request.id, state, backend.encode_result(result, state)])
        if (size := chord.add_result(request.group_index, request.id, encoded)) is None:
            return None
        if (parts := chord.results(size)) is None:
            # A task that was delivered twice has raised the count.
            return None
        nested = chord.nested_header()
        header = None if nested is None else result_from_tuple(backend.decode(nested), self.app)
        if not chord.claim():
            return None
        try:
            return self._start_body(maybe_signature(request.chord, app=self.app), parts, header)
        finally:
            chord.finish()
            backend.delete_group(request.group)

    def _start_body(self, body: Any, parts: list[bytes], header: Any) -> Any:
        backend: Any = self
        try:
            if header is not None:
                with allow_join_result():
                    results = header.join_native(timeout=self.app.conf.result_chord_join_timeout)
            else:
                results = [self._unpack(part) for part in parts]
            self.app.amqp._retry_publish(body.delay, results)
        except Exception as error:
            logger.exception("the body %s of a chord cannot be started", body.id)
            return backend.chord_error_from_stack(
                body, error if isinstance(error, ChordError) else ChordError(f"Join error: {error!r}")
            )
        return None

    def _to_bytes(self, value: object) -> bytes:
        backend: Any = self
        return to_bytes(backend.encode(value), "value")

    def _unpack(self, part: bytes) -> Any:
        backend: Any = self
        task_id, state, result = backend.decode(part)
        if state in states.EXCEPTION_STATES:
            result = backend.exception_to_python(result)
        if state in states.PROPAGATE_STATES:
            raise ChordError(f"Dependency {task_id} raised {result!r}") from result
        return result

    def _chord(self, group_id: str) -> Chord:
        backend: Any = self
        counter, prefix = backend.get_key_for_chord(group_id), backend.get_key_for_chord(f"{{{group_id}}}/")
        return Chord(self._client, self._values, counter, prefix, _ttl_ms(backend.chord_expires))


def _ttl_ms(seconds: float | None) -> int | None:
    return max(1, to_ttl_ms(seconds)) if seconds else None
