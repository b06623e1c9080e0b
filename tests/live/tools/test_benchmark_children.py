"""A benchmark leaves no process behind, because such a process would distort the next measurement."""

from benchmarks.harness.processes import Children
from tests.live.polling import wait_for
from tests.live.processes import is_alive


def test_process_that_a_child_has_abandoned_is_stopped_too(tmp_path):
    with Children(tmp_path) as children:
        child = children.spawn("caller", ["sh", "-c", "sleep 20 & echo $!; wait"], has_pipes=True)
        gateway = int(child.stdout.readline())
        assert is_alive(gateway)
    wait_for(lambda: not is_alive(gateway), seconds=5)
