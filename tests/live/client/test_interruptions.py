"""An exception from a signal handler, such as Ctrl-C, may end any blocking call at any point.

Python runs a handler when a function starts, when a function of C returns, and at the end of a loop's body. Each test
collects these points for one kind of call, raises at a seeded sample of them, and then goes on using the client.
"""

import gc
import sys
import threading
from concurrent.futures import Future
from contextlib import contextmanager
from itertools import count
from random import Random

import pytest

from kvbus import Client
from tests.live.local_cluster import local_cluster

pytestmark = [
    # An interrupted update abandons its sockets, and the garbage collector's finalizers can be interrupted too.
    pytest.mark.filterwarnings("ignore:Unclosed:ResourceWarning"),
    pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning"),
]

SAMPLED_POINTS = 40
PATIENCE_SECONDS = 20
TTL_MS = 600
ITEMS = 5
_TOOL = 4
_EVENTS = sys.monitoring.events
_numbers = count()


@pytest.fixture(autouse=True)
def collected_sockets():
    """Collect the abandoned sockets while the filters above apply, because their warnings would fail a later test."""
    yield
    gc.collect()


class Interrupted(BaseException):
    pass


class Interrupter:
    """Records the points that its block passes in this thread, and raises at ``target``."""

    def __init__(self, target=None):
        self.target, self.points, self.has_raised = target, {}, False
        self._thread = threading.get_ident()

    def _reach(self, code, offset, *_):
        if threading.get_ident() != self._thread or self.has_raised or code.co_filename == __file__:
            return
        if self._is_starting_thread(sys._getframe(1)):
            return
        point = code.co_filename, code.co_qualname, offset
        self.points[point] = None
        if point == self.target:
            self.has_raised = True
            raise Interrupted

    def _jump(self, code, offset, destination):
        if destination < offset:
            self._reach(code, offset)

    @staticmethod
    def _is_starting_thread(frame):
        """Python's own ``Thread.start`` does not survive an interruption, and would break the later tests."""
        while frame is not None and frame.f_code is not threading.Thread.start.__code__:
            frame = frame.f_back
        return frame is not None

    @contextmanager
    def armed(self):
        callbacks = {_EVENTS.PY_START: self._reach, _EVENTS.C_RETURN: self._reach, _EVENTS.JUMP: self._jump}
        sys.monitoring.use_tool_id(_TOOL, "interrupter")
        for event, callback in callbacks.items():
            sys.monitoring.register_callback(_TOOL, event, callback)
        gc.disable()
        try:
            yield
        finally:
            gc.enable()
            sys.monitoring.free_tool_id(_TOOL)

    def __call__(self, call):
        """Make a call that may be interrupted. The error is kept, as in a notebook, so that it frees no object."""
        with self.armed():
            try:
                sys.monitoring.set_events(_TOOL, _EVENTS.PY_START | _EVENTS.CALL | _EVENTS.JUMP)
                call()
            except Interrupted as error:
                self.error = error
            finally:
                sys.monitoring.set_events(_TOOL, 0)


def in_other_thread(call):
    """Return the result of a call in another thread, which cannot pass a lock that this thread has left taken."""
    result = Future()

    def run():
        try:
            result.set_result(call())
        except Exception as error:
            result.set_exception(error)

    threading.Thread(target=run, daemon=True).start()
    return result.result(PATIENCE_SECONDS)


def write_in_transaction(client, key):
    client.transact(lambda transaction: transaction.put(key, transaction.get(key) or "1"))


def use_pipeline(client, key):
    with client.pipeline() as batch:
        batch.put(key, "1"), batch.get(key)


def plain(call):
    def case(client, key, interruptibly):
        client.put(key, "1")
        interruptibly(lambda: call(client, key))

    return case


def holding(new_lock):
    def case(client, key, interruptibly):
        def hold():
            with lock:
                lock.wait_lost(1)

        lock = new_lock(client, f"{key}/lock", ttl_ms=TTL_MS, timeout_ms=10 * TTL_MS)
        interruptibly(hold)
        # No code can release a lock if the exception comes before the first statement of its ``__exit__``.
        if lock.is_held:
            lock.release()
        in_other_thread(lambda: lock.acquire() and lock.release())

    return case


def iterating(open_iterator, keys_of, *, is_endless):
    """The iterator must go on, and deliver every key once."""

    def case(client, key, interruptibly):
        def read():
            for item in iterator:
                seen.extend(keys_of(item))
                if is_endless and len(seen) == ITEMS:
                    break

        seen, prefix = [], f"{key}/"
        iterator = open_iterator(client, prefix) if is_endless else None
        # The client's own write could already receive the changes, which would leave the iterator no work.
        with Client(client._addresses) as writer:
            writer.put_many({f"{prefix}{number}": "1" for number in range(ITEMS)})
        iterator = iterator or open_iterator(client, prefix)
        interruptibly(read)
        if len(seen) < ITEMS or not is_endless:
            in_other_thread(read)
        if is_endless:
            iterator.close()
        assert len(seen) == len({*seen}) == ITEMS

    return case


def one_key(item):
    return [] if item.key is None else [item.key]


def keys_of_batch(batch):
    return [change.key for change in batch.changes]


def enter_mirror(client, key):
    with client.collection(f"{key}/", int).mirror():
        pass


def closing(client, key, interruptibly):
    other = Client(client._addresses)
    other.put(key, "1")
    interruptibly(other.close)
    in_other_thread(other.close)


def recovering(client, key, interruptibly):
    """The recovery from one interruption is interrupted too, and the client's watch goes on."""
    with client.watch(key) as changes:
        flush = type(client._machine).flush.__code__
        Interrupter((flush.co_filename, flush.co_qualname, 0))(client.ping)
        interruptibly(client.ping)
        client.put(key, "1")
        assert in_other_thread(lambda: next(change for change in changes if change.key)).key == key.encode()


CASES = {
    "get": plain(Client.get),
    "put": plain(lambda client, key: client.put(key, "2")),
    "incr": plain(Client.incr),
    "batch": plain(lambda client, key: client.put_many({key: "2", f"{key}/b": "2"})),
    "pipeline": plain(use_pipeline),
    "modify": plain(lambda client, key: client.modify(key, lambda _: "2")),
    "pop": plain(Client.pop),
    "touch": plain(lambda client, key: client.touch(key, 60_000)),
    "transact": plain(write_in_transaction),
    "delete_prefix": plain(Client.delete_prefix),
    "hello": plain(lambda client, _: client.hello()),
    "start_watch": plain(lambda client, key: client.watch(key).close()),
    "mirror": plain(enter_mirror),
    "lock": holding(Client.lock),
    "semaphore": holding(lambda client, name, **options: client.semaphore(name, 1, **options)),
    "scan": iterating(lambda client, prefix: client.scan(prefix, page_keys=2), one_key, is_endless=False),
    "watch": iterating(Client.watch, one_key, is_endless=True),
    "feed": iterating(Client.changes, keys_of_batch, is_endless=True),
    "collection_items": iterating(
        lambda client, prefix: client.collection(prefix, int).items(), lambda item: item[:1], is_endless=False
    ),
    "collection_watch": iterating(
        lambda client, prefix: client.collection(prefix, int).watch(), one_key, is_endless=True
    ),
    "collection_feed": iterating(
        lambda client, prefix: client.collection(prefix, int).changes(), keys_of_batch, is_endless=True
    ),
    "close": closing,
    "recovery": recovering,
}


@pytest.fixture(scope="module")
def addresses(tmp_path_factory):
    settings = '[keyspaces.default]\nmode = "cp"\nplacement = "one"\nhistory_ms = 600_000\n'
    with local_cluster(tmp_path_factory.mktemp("interruptions") / "cluster", nodes=1, settings=settings) as running:
        yield running.addresses


def go_on_using(client, key):
    client.modify(key, lambda _: "3", deadline_ms=PATIENCE_SECONDS * 1000 // 2)
    write_in_transaction(client, key)
    assert client.get(key).value == b"3"


def check_points(addresses, case, choose, **settings):
    def run(target):
        interrupter, key = Interrupter(target), f"key{next(_numbers):06}"
        try:
            CASES[case](client, key, interrupter)
            in_other_thread(lambda: go_on_using(client, key))
            go_on_using(client, key)
        except BaseException as error:
            error.add_note(f"The call was interrupted at {target}.")
            raise
        return interrupter

    client = Client(addresses, **settings)
    # The first call also imports modules and fills caches.
    run(None)
    interrupters = [run(point) for point in choose([*run(None).points])]
    assert any(each.has_raised for each in interrupters)
    client.close()


@pytest.mark.parametrize("case", CASES)
def test_the_client_stays_usable_after_an_interruption(addresses, case, pytestconfig):
    rng = Random(f"{pytestconfig.option.hypothesis_seed} {case}")

    def choose(points):
        return rng.sample(points, min(len(points), SAMPLED_POINTS))

    check_points(addresses, case, choose, retry_writes=rng.random() < 0.5)


@pytest.mark.long
@pytest.mark.timeout(600)
@pytest.mark.parametrize("case", CASES)
def test_the_client_stays_usable_after_an_interruption_at_every_point(addresses, case):
    check_points(addresses, case, list)
