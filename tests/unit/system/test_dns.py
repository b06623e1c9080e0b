"""Host names are resolved concurrently, and a result is kept until a newer one arrives."""

from collections.abc import Sequence
from threading import Event

from kvbus.system.dns import Resolver, resolve
from tests.live.polling import wait_for


def answer_of(names: Resolver, host: str, unlike: Sequence[str] = ()) -> Sequence[str]:
    wait_for(lambda: names.addresses(host) != unlike, seconds=10, pause_seconds=0.001)
    return names.addresses(host)


def test_hanging_lookup_does_not_block_other_lookups() -> None:
    hangs, end, asked = Event(), Event(), []

    def hang_at_first(host: str) -> Sequence[str]:
        asked.append(host)
        if asked.count(host) == 1 and host == "dead":
            hangs.set()
            end.wait()
            return ["10.0.0.1"]
        return ["10.0.0.2"]

    names = Resolver(hang_at_first)
    try:
        names.look_up("dead", 0.0)
        assert hangs.wait(10)
        names.look_up("alive", 0.0)
        assert answer_of(names, "alive") == ["10.0.0.2"]
        names.look_up("dead", 0.1)
        assert asked.count("dead") == 1, "not more often than every few seconds"
        names.look_up("dead", 5.0)
        assert answer_of(names, "dead") == ["10.0.0.2"]
    finally:
        end.set()


def test_failed_lookup_keeps_the_previous_address() -> None:
    answers: list[Sequence[str]] = [["10.0.0.1"]]

    def forget(_host: str) -> Sequence[str]:
        if not answers:
            raise OSError("unknown name")
        return answers.pop()

    names = Resolver(forget)
    names.look_up("n1", 0.0)
    assert answer_of(names, "n1") == ["10.0.0.1"]
    names.look_up("n1", 5.0)
    names.look_up("n1", 10.0)
    assert names.addresses("n1") == ["10.0.0.1"]


def test_resolved_addresses_are_unique_and_numeric() -> None:
    assert set() < set(resolve("localhost")) <= {"127.0.0.1", "::1"}
    assert len(resolve("127.0.0.1")) == 1
