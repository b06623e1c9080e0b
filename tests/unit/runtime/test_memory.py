"""Memory that a burst has freed is returned to the OS after the burst, and not during it."""

from kvbus.runtime.memory import Reclaimer

MIB = 1 << 20


class Process:
    """A fake process with ``used`` MiB in use and ``freed`` MiB that it could return to the OS."""

    def __init__(self) -> None:
        self.used, self.freed, self.given_back = 50, 0, 0
        self.reclaimer = Reclaimer(lambda: (self.used + self.freed) * MIB, self._give_back)
        self._now = 100.0
        self._turns = 0

    def look(self, turns: int = 5) -> int:
        """Advance one second with ``turns`` loop iterations and return the number of reclaims so far."""
        self._now += 1.0
        self._turns += turns
        self.reclaimer.poll(self._now, self._turns)
        return self.given_back

    def _give_back(self) -> None:
        self.freed = 0
        self.given_back += 1


def test_freed_memory_is_reclaimed_after_the_burst() -> None:
    process = Process()
    assert process.look() == 0
    process.freed = 280
    assert process.look(turns=5000) == 0
    assert process.look() == 1
    assert process.look() == 1


def test_later_bursts_are_reclaimed_too() -> None:
    process = Process()
    process.look()
    for count in (1, 2, 3):
        process.freed = 100
        assert process.look() == count


def test_reclaim_is_tried_eagerly_at_first_and_then_once_a_minute() -> None:
    process = Process()
    process.look()
    process.used = 500
    counts = [process.look() for _ in range(300)]
    assert counts[29] == 30
    assert counts[299] == 34


def test_memory_freed_after_a_mid_burst_attempt_is_reclaimed() -> None:
    """A starved node makes few loop iterations per second and therefore looks idle."""
    process = Process()
    process.look()
    process.used = 400
    assert process.look() == 1
    process.used, process.freed = 50, 350
    for _ in range(4):
        process.look()
    assert process.freed == 0


def test_busy_second_restores_eager_reclaiming() -> None:
    process = Process()
    process.look()
    process.used = 400
    for _ in range(100):
        process.look()
    process.look(turns=5000)
    process.used, process.freed = 50, 350
    process.look()
    assert process.freed == 0


def test_growth_that_is_freed_later_is_reclaimed() -> None:
    process = Process()
    process.look()
    process.used = 100
    for _ in range(200):
        process.look()
    process.used = 300
    for _ in range(10):
        process.look()
    process.used, process.freed = 100, 200
    process.look()
    assert process.freed == 0


def test_further_growth_is_reclaimed_without_delay() -> None:
    process = Process()
    process.look()
    process.used = 500
    for _ in range(100):
        process.look()
    process.freed = 100
    process.look()
    assert process.freed == 0


def test_baseline_follows_a_shrinking_process() -> None:
    process = Process()
    process.used = 500
    process.look()
    process.used = 100
    process.look()
    process.freed = 20
    assert process.look() == 1


def test_reclaimer_checks_once_a_second() -> None:
    process = Process()
    process.look()
    process.freed = 100
    process.reclaimer.poll(101.5, 0)
    assert process.given_back == 0
