"""The steps that a backup asks its driver to perform.

A *procedure* is a generator that yields steps and receives their results. ``driver.py`` runs procedures with
sockets and files, and the simulator runs the same procedures in virtual time.
"""

from collections.abc import Callable, Generator, Mapping, Sequence
from typing import Any, NamedTuple, cast

from kvbus.errors import KvbusError

type Reply = Mapping[str, Any]
FAILURES = (KvbusError, OSError)
"""The errors of a step that a driver raises inside the procedure."""


class Discover(NamedTuple):
    """Ask any node for ``topology``. The result is the reply or a ``ClientError``."""


class AdminRequest(NamedTuple):
    """Send ``admin.OPERATION`` to the member named ``node``. The result is the reply or a ``ClientError``."""

    node: str
    operation: str
    fields: Mapping[str, object]
    deadline_ms: int


class Get(NamedTuple):
    """Read a key through the member named ``node``. The result is the list of its values or a ``ClientError``."""

    node: str
    keyspace: str
    key: bytes
    deadline_ms: int


class Store(NamedTuple):
    """Store an encoded page. The result is the object's name and its size in bytes."""

    page: bytes


class Blocking(NamedTuple):
    """Call a function that may wait for a store, while other procedures continue. The result is its return value."""

    function: Callable[[], object]


class Sleep(NamedTuple):
    """Wait. The result is None."""

    seconds: float


class Parallel(NamedTuple):
    """Run procedures concurrently. The result is the list of their results."""

    procedures: Sequence[Procedure[Any]]


type Step = Discover | AdminRequest | Get | Store | Blocking | Sleep | Parallel
type Procedure[T] = Generator[Step, Any, T]


def single(step: Step) -> Procedure[Any]:
    """Return a procedure that performs one step and returns its result."""
    return (yield step)


def blocking[T](function: Callable[[], T]) -> Procedure[T]:
    """Return a procedure that performs a :class:`Blocking` step, and has the type of its result."""
    return cast("T", (yield Blocking(function)))
