"""The methods through which a client offers its layers."""

from collections.abc import Callable
from typing import Any, overload

from kvbus.client.aio.lock import AsyncLock
from kvbus.client.aio.operations import AsyncOperations
from kvbus.client.api.lease import lock_settings, with_permits
from kvbus.client.api.options import TRANSACT_OPTIONS, resolve_params
from kvbus.client.api.procedures import Caller, sleep
from kvbus.client.api.requests import Text
from kvbus.client.api.timer import Timer
from kvbus.client.collection.registry import Registry
from kvbus.client.collection.view import View
from kvbus.client.jobs.cluster_time import RecentHello
from kvbus.client.jobs.producer import Producer
from kvbus.client.jobs.records import due_index
from kvbus.client.jobs.settings import queue_settings
from kvbus.client.layers.collection import AsyncCollection
from kvbus.client.layers.job import AsyncRunner
from kvbus.client.layers.queue import AsyncQueue
from kvbus.client.layers.semaphore import AsyncSemaphore
from kvbus.client.layers.stored_index import AsyncStoredIndex
from kvbus.client.values.json_codec import JsonCodec
from kvbus.errors import ConfigError


class AsyncLayeredClient(AsyncOperations):
    """The base class of the clients, which adds the layers to the basic calls."""

    def __init__(self, caller: Caller) -> None:
        self._defaults, self._caller = caller.defaults, caller
        self._collection_registry = Registry()
        self._recent_hello = RecentHello()

    @overload
    def collection[T](
        self,
        prefix: str,
        value_type: type[T],
        *,
        keyspace: str | None = None,
        hash_tag: bool = False,
        merge: Callable[[list[T]], T] | None = None,
        exact: bool = True,
        owns_prefix: bool = False,
    ) -> AsyncCollection[T]: ...

    @overload
    def collection(
        self,
        prefix: str,
        value_type: object = object,
        *,
        keyspace: str | None = None,
        hash_tag: bool = False,
        merge: Callable[[list[Any]], Any] | None = None,
        exact: bool = True,
        owns_prefix: bool = False,
    ) -> AsyncCollection[Any]: ...

    def collection(
        self,
        prefix: str,
        value_type: object = object,
        *,
        keyspace: str | None = None,
        hash_tag: bool = False,
        merge: Callable[[list[Any]], Any] | None = None,
        exact: bool = True,
        owns_prefix: bool = False,
    ) -> AsyncCollection[Any]:
        """Return a typed view of the keys under ``prefix``, whose values are stored as JSON.

        Args:
            prefix: The prefix of all keys, such as ``"device/"``. It must end with a separator, and must not nest with
                another collection's prefix, as ``"device/log/"`` would.
            value_type: A pydantic model, a dataclass, or a type such as ``list[str]``. The default accepts any JSON.
            keyspace: The keyspace to use instead of the client's default.
            hash_tag: Whether the first part of a key is its hash tag. With the placement ``tags``, the keys with the
                same first part are then sorted, and one transaction can use them.
            merge: A function that combines concurrent values in an AP keyspace. Without it, they raise ``Siblings``,
                and ``modify`` refuses a keyspace that keeps siblings.
            exact: Whether a write raises ``InvalidValue`` unless the value reads back equal.
            owns_prefix: Whether the collection may include the keys of others. ``order`` then also lists and clears the
                keys of ``order_lines``, and ``order/`` those of ``order/archive/``. ``hash_tag`` does not need it.

        Raises:
            ValueError: The prefix does not end with a separator, or nests with that of another of the client's
                collections in the keyspace.
            ConfigError: The type needs pydantic, which is not installed.
        """
        view = View(
            self._caller,
            self._perform,
            self._new_timer(),
            self._collection_registry,
            prefix,
            value_type,
            keyspace,
            hash_tag,
            merge,
            exact,
            owns_prefix,
        )
        return AsyncCollection(self, view)

    @overload
    def queue[T](
        self,
        prefix: str,
        value_type: type[T],
        *,
        lease_ms: int = 30_000,
        max_attempts: int = 5,
        keyspace: str | None = None,
        exact: bool = True,
    ) -> AsyncQueue[T]: ...

    @overload
    def queue(
        self,
        prefix: str,
        value_type: object = object,
        *,
        lease_ms: int = 30_000,
        max_attempts: int = 5,
        keyspace: str | None = None,
        exact: bool = True,
    ) -> AsyncQueue[Any]: ...

    def queue(
        self,
        prefix: str,
        value_type: object = object,
        *,
        lease_ms: int = 30_000,
        max_attempts: int = 5,
        keyspace: str | None = None,
        exact: bool = True,
    ) -> AsyncQueue[Any]:
        """Return a durable job queue (CP keyspaces only). Threads or tasks that share it also share its polls.

        Args:
            prefix: The prefix of the jobs' keys, such as ``"mail/"``. It must not begin with that of a collection.
            value_type: The type of the jobs' values, as in :meth:`collection`.
            lease_ms: The time in milliseconds after which another worker gets a job whose worker has stopped renewing
                it. It must be at least 5,000.
            max_attempts: The number of claims after which an unfinished job is set aside.
            keyspace: The keyspace to use instead of the client's default.
            exact: Whether a put raises ``InvalidValue`` unless the value reads back equal.

        Raises:
            ValueError: A setting is out of range, or the prefix collides with that of one of the client's collections.
        """
        params = resolve_params(self._defaults, {"keyspace": keyspace}, TRANSACT_OPTIONS, "queue")
        settings = queue_settings(prefix, params, lease_ms, max_attempts)
        codec = JsonCodec[Any](value_type, exact, keeps_unset=True)
        self._collection_registry.add(params.keyspace, prefix, hash_tag=True, owns_prefix=False, is_queue=True)
        runner = AsyncRunner(self._caller, self._perform, self._perform_later)
        index = AsyncStoredIndex(self, self._new_timer(), params.keyspace, due_index(prefix))
        return AsyncQueue(self, runner, index, Producer(self._caller, settings, codec, self._recent_hello), codec)

    def lock(
        self, name: Text, *, ttl_ms: int, timeout_ms: int | None = None, value: Text = b"", keyspace: str | None = None
    ) -> AsyncLock:
        """Create a distributed lock that renews itself (CP keyspaces only). ``with`` acquires and releases it.

        Args:
            name: The lock's key. A ``str`` is encoded as UTF-8.
            ttl_ms: The time in milliseconds after which the lock expires if its holder stops renewing it.
            timeout_ms: The longest wait for the lock in milliseconds. None waits indefinitely, and 0 tries once.
            value: A value that others can read with :func:`kvbus.lock_value`, such as the address of a leader.
            keyspace: The keyspace to use instead of the client's default.

        Returns:
            The lock, which is not acquired yet.

        With asyncio, use ``async with``.
        """
        self._require_locks()
        settings = lock_settings(self._caller, name, value, ttl_ms, timeout_ms, keyspace)
        return AsyncLock(self._caller, settings, self._perform)

    def semaphore(
        self,
        name: Text,
        size: int,
        *,
        ttl_ms: int,
        timeout_ms: int | None = None,
        value: Text = b"",
        keyspace: str | None = None,
    ) -> AsyncLock:
        """Create a :class:`kvbus.AsyncLock` that up to ``size`` holders can have at once (CP keyspaces only).

        Each permit is a lock with the key ``name/0``, ``name/1`` and so on. The semaphore can be shared, because each
        ``with`` statement takes a permit and returns it. The waiters of one client are served in order of arrival.

        Args:
            name: The semaphore's name. A ``str`` is encoded as UTF-8.
            size: The number of permits, at most 1024. All users of the semaphore must pass the same size.
            ttl_ms: The time in milliseconds after which a permit expires if its holder stops renewing it.
            timeout_ms: The longest wait for a permit in milliseconds. None waits indefinitely, and 0 tries once.
            value: A value that others can read with :func:`kvbus.lock_value`.
            keyspace: The keyspace to use instead of the client's default.

        Returns:
            The semaphore, which holds no permit yet.

        With asyncio, use ``async with``.
        """
        self._require_locks()
        settings = lock_settings(self._caller, name, value, ttl_ms, timeout_ms, keyspace)
        return AsyncSemaphore(self._caller, with_permits(settings, size), self._perform)

    def _require_locks(self) -> None:
        if self._lock_refusal is not None:
            raise ConfigError(self._lock_refusal)

    def _new_timer(self) -> Timer:
        def pause(seconds: float) -> object:
            return self._perform(sleep(seconds))

        return Timer(self._caller.clock, pause)
