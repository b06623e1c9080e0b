"""Finding the CPUs that handle a disk's interrupts from Linux's sysfs and procfs."""

import os
from pathlib import Path

import pytest

from kvbus.runtime.disk import interrupt_affinity as module
from kvbus.runtime.disk.interrupt_affinity import avoid_disk_cpus, disk_cpus


class System:
    """A fake sysfs and procfs under ``root`` that describe the disk that holds ``root``."""

    def __init__(self, root: Path) -> None:
        self.root = root
        number = root.stat().st_dev
        self._port = root / "sys/devices/pci0000:00/0000:00:02.0"
        self._controller = self._port / "0000:01:00.0"
        self._disk = self._controller / "virtio1/block/vda"
        (self._disk / "vda1").mkdir(parents=True)
        (root / "sys/bus/pci").mkdir(parents=True)
        for device in (self._port, self._controller):
            (device / "subsystem").symlink_to(root / "sys/bus/pci")
        name = root / f"sys/dev/block/{os.major(number)}:{os.minor(number)}"
        name.parent.mkdir(parents=True)
        name.symlink_to(self._disk / "vda1")

    def add_queues(self, count: int) -> None:
        for number in range(count):
            (self._disk / f"mq/{number}").mkdir(parents=True)

    def add_interrupt(self, number: int, counts: str, processors: str, *, of_the_port: bool = False) -> None:
        device = self._port if of_the_port else self._controller
        for path, text in (
            (device / f"msi_irqs/{number}", "msix"),
            (self.root / f"sys/kernel/irq/{number}/per_cpu_count", counts),
            (self.root / f"proc/irq/{number}/effective_affinity_list", processors),
        ):
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_text(text + "\n")

    def processors(self) -> set[int]:
        return disk_cpus(str(self.root), self.root)


@pytest.fixture
def system(tmp_path: Path) -> System:
    return System(tmp_path)


def test_single_queue_disk_is_served_by_one_cpu(system: System) -> None:
    system.add_queues(1)
    system.add_interrupt(35, "1,0", "0")
    system.add_interrupt(36, "17,21705066", "1")
    assert system.processors() == {1}


def test_multi_queue_disk_gives_no_cpus(system: System) -> None:
    system.add_queues(4)
    for number, count in enumerate((900_000, 800_000, 700_000, 8_000)):
        system.add_interrupt(40 + number, str(count), str(number))
    assert system.processors() == set()


def test_interrupt_without_a_known_affinity_gives_no_cpus(system: System) -> None:
    system.add_queues(1)
    system.add_interrupt(36, "17,21705066", "")
    assert system.processors() == set()


def test_interrupts_of_the_parent_pci_port_are_ignored(system: System) -> None:
    system.add_queues(1)
    system.add_interrupt(30, "0,1", "1", of_the_port=True)
    assert system.processors() == set()


def test_unknown_disk_gives_no_cpus(system: System) -> None:
    assert system.processors() == set()
    assert disk_cpus(str(system.root), system.root / "elsewhere") == set()
    assert disk_cpus(str(system.root / "gone"), system.root) == set()


@pytest.mark.parametrize(("serve", "left"), [({1}, {0, 2}), (set(), {0, 1, 2}), ({0, 1, 2, 3}, {0, 1, 2})])
def test_process_avoids_disk_cpus_unless_no_others_remain(
    serve: set[int], left: set[int], monkeypatch: pytest.MonkeyPatch
) -> None:
    chosen = list[set[int]]()
    monkeypatch.setattr(module, "disk_cpus", lambda folder: serve)
    monkeypatch.setattr(os, "sched_getaffinity", lambda process: {0, 1, 2}, raising=False)
    monkeypatch.setattr(os, "sched_setaffinity", lambda process, wanted: chosen.append(wanted), raising=False)
    avoid_disk_cpus(".")
    assert chosen == [left]


def test_permission_error_when_setting_affinity_is_ignored(monkeypatch: pytest.MonkeyPatch) -> None:
    refused = list[set[int]]()

    def forbid(process: int, wanted: set[int]) -> None:
        refused.append(wanted)
        raise PermissionError(1, "Operation not permitted")

    monkeypatch.setattr(module, "disk_cpus", lambda folder: {1})
    monkeypatch.setattr(os, "sched_getaffinity", lambda process: {0, 1}, raising=False)
    monkeypatch.setattr(os, "sched_setaffinity", forbid, raising=False)
    avoid_disk_cpus(".")
    assert refused == [{0}]
