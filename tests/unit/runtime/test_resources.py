"""The CPU and disk figures that a node reports."""

from pathlib import Path
from threading import Event, Thread
from time import thread_time

from kvbus.core.metrics import Metrics
from kvbus.runtime.resources import resources


def work(seconds: float) -> None:
    end = thread_time() + seconds
    while thread_time() < end:
        pass


def test_busy_time_counts_only_the_calling_thread(tmp_path: Path) -> None:
    begun, done = Event(), Event()

    def others() -> None:
        work(0.05)
        begun.set()
        done.wait()

    before = resources(str(tmp_path))["loop_busy_ms_total"]
    thread = Thread(target=others)
    thread.start()
    begun.wait()
    amid = resources(str(tmp_path))["loop_busy_ms_total"]
    work(0.05)
    after = resources(str(tmp_path))["loop_busy_ms_total"]
    done.set()
    thread.join()
    assert amid - before < 49 <= after - amid


def test_missing_directory_reports_no_free_space(tmp_path: Path) -> None:
    assert resources(str(tmp_path))["disk_free_mib"] > 0
    assert "disk_free_mib" not in resources(str(tmp_path / "gone"))


def test_simulated_node_reports_no_resources() -> None:
    assert Metrics().resources() == {}
