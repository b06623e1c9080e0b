"""The simulated clocks of one node, with an arbitrary origin, drift and wall-clock jumps."""

from kvbus.sim.timeline import Timeline

WALL_EPOCH_MS = 1_770_000_000_000
"""The correct wall-clock time at the start of a simulation, in milliseconds since the Unix epoch."""


def true_time_ms(timeline: Timeline) -> int:
    """Return the reading of a correct wall clock, in milliseconds since the Unix epoch."""
    return WALL_EPOCH_MS + int(timeline.now * 1000)


class NodeClock:
    """The monotonic clock and the wall clock of one node.

    Attributes:
        rate: The number of clock seconds per virtual second. :meth:`run_at` changes it.
    """

    def __init__(self, timeline: Timeline) -> None:
        self._timeline = timeline
        self._since = self._reading = 0.0
        self.rate = 1.0
        self._wall_ahead_ms = float(WALL_EPOCH_MS)

    def monotonic(self) -> float:
        """Return the monotonic clock, in seconds."""
        return self._reading + (self._timeline.now - self._since) * self.rate

    def wall_ms(self) -> int:
        """Return the wall clock, in milliseconds since the Unix epoch."""
        return self.read()[1]

    def read(self) -> tuple[float, int]:
        """Return the monotonic clock in seconds and the wall clock in ms."""
        reading = self._reading + (self._timeline.now - self._since) * self.rate
        return reading, int(reading * 1000 + self._wall_ahead_ms)

    def instant_of(self, shown: float) -> float:
        """Return the virtual time at which the monotonic clock will read ``shown``."""
        return self._since + (shown - self._reading) / self.rate

    def reboot(self, begins_at: float) -> None:
        """Reset the monotonic clock to ``begins_at``, as a reboot does. The wall clock is not affected."""
        self._wall_ahead_ms += (self.monotonic() - begins_at) * 1000
        self._reading, self._since = begins_at, self._timeline.now

    def run_at(self, rate: float) -> None:
        """Set the number of clock seconds per virtual second from now on. The monotonic clock does not jump."""
        self._reading, self._since = self.monotonic(), self._timeline.now
        self.rate = rate

    def jump_ms(self, by_ms: int) -> None:
        """Move the wall clock forwards, or backwards if ``by_ms`` is negative."""
        self._wall_ahead_ms += by_ms
