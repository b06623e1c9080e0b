"""The base class of the engine conformance suites."""

from abc import ABC, abstractmethod

from kvbus.ports.engine import Engine

LOWEST, HIGHEST = b"", b"\xff" * 40
OLD_S = 3600.0
"""The age in seconds at which a memtable is flushed, in the settings that :meth:`EngineBench.open` uses."""

State = dict[bytes, bytes]


class EngineBench(ABC):
    """The engine under test. Within one test, :meth:`open` always opens the same data."""

    now_s = 100.0
    tells_when_full = False
    """Whether the engine requests flushes. Other engines limit their own memory use or have no limit."""

    @abstractmethod
    def open(self) -> Engine:
        """Open the engine under test with ``self.clock``, ``OLD_S`` and its smallest memory budget.

        If the previous engine was closed or abandoned, the new engine recovers its data.
        """

    @abstractmethod
    def abandon(self, engine: Engine) -> None:
        """Abandon ``engine`` without closing it, as if its process had been killed."""

    def settle(self, engine: Engine) -> None:
        """Start all flushes and compactions that are due, and wait until they have finished."""
        while engine.compact_due():
            pass

    def clock(self) -> float:
        """Return the time in seconds that the engine under test must use."""
        return self.now_s

    def stored(self) -> State:
        """Open the engine, read all of its records, close it, and return the records."""
        engine = self.open()
        found = dict(engine.scan(LOWEST, HIGHEST))
        engine.close()
        return found

    def move_to_disk(self, engine: Engine) -> None:
        """Flush and compact all data of ``engine``."""
        engine.flush()
        self.settle(engine)
        engine.compact()
        self.settle(engine)
