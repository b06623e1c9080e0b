"""CPU affinity that keeps the worker process off the CPUs that handle a disk's interrupts.

On a small machine, a disk often delivers its completion interrupts to a single CPU. If the worker runs on that CPU, the
node's fsyncs finish late. The interrupt has to wait for the worker, and so does the node process that the interrupt
wakes up.
"""

import os
from contextlib import suppress
from pathlib import Path

from kvbus.system.paths import is_dir

_RARE_DIVISOR = 100
"""An interrupt is ignored if its count is at most ``1 / _RARE_DIVISOR`` of the count of the disk's busiest interrupt.

Such an interrupt signals configuration changes rather than completed I/O.
"""


def disk_cpus(folder: str, system: Path = Path("/")) -> set[int]:
    """Return the numbers of the CPUs that handle interrupts for the disk that holds ``folder``.

    The result is empty if Linux does not provide this information. It is also empty for a multi-queue disk, whose
    interrupts go to the CPU that issued the request. ``system`` is the directory that contains /sys and /proc.
    """
    try:
        device = os.stat(folder).st_dev
        block_device = (system / "sys/dev/block" / f"{os.major(device)}:{os.minor(device)}").resolve()
        disk = block_device if is_dir(block_device / "mq") else block_device.parent
        if len(os.listdir(disk / "mq")) > 1:
            return set()
        controller = next(parent for parent in disk.parents if (parent / "subsystem").resolve().name == "pci")
        counts = {
            irq.name: sum(map(int, (system / "sys/kernel/irq" / irq.name / "per_cpu_count").read_text().split(",")))
            for irq in (controller / "msi_irqs").iterdir()
        }
        busy = [irq for irq, count in counts.items() if count * _RARE_DIVISOR > max(counts.values())]
        lists = [(system / "proc/irq" / irq / "effective_affinity_list").read_text() for irq in busy]
        return {number for cpu_list in lists for number in _parse_cpu_list(cpu_list)}
    except StopIteration, OSError, ValueError:
        return set()


def avoid_disk_cpus(folder: str) -> None:
    """Keep this process off the CPUs that handle interrupts for the disk that holds ``folder``.

    The process may use all other CPUs of its parent. If there are no others, it uses all of the parent's CPUs.
    Interrupt routing and the parent's affinity can change, so call this again before each long job.
    """
    # macOS has no CPU affinity call, and a container may forbid it.
    if hasattr(os, "sched_setaffinity"):
        with suppress(OSError):
            allowed = os.sched_getaffinity(os.getppid())
            os.sched_setaffinity(0, allowed - disk_cpus(folder) or allowed)


def _parse_cpu_list(cpu_list: str) -> set[int]:
    """Parse a CPU list such as ``0-3,8``."""
    cpus = set[int]()
    for part in cpu_list.split(","):
        first, _, last = part.strip().partition("-")
        cpus |= set(range(int(first), int(last or first) + 1))
    return cpus
