"""Which processors a disk keeps busy with its interrupts, and how another process keeps off them.

A small machine's disk often tells one processor alone that it has finished. Where the worker computes on that one, the
node's syncs end late: its interrupts, and the node that they wake, wait for the worker.
"""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path

_RARE = 100
"""An interrupt that comes so many times less often than the disk's busiest one has to do with its configuration."""


def disk_processors(folder: str, system: Path = Path("/")) -> set[int]:
    """Return the numbers of the processors that serve the disk under ``folder``; none where Linux does not say.

    A disk with several queues is served by whoever uses it: none are returned then, either.
    ``system`` is where /sys and /proc are.
    """
    try:
        device = os.stat(folder).st_dev
        found = (system / "sys/dev/block" / f"{os.major(device)}:{os.minor(device)}").resolve()
        disk = found if (found / "mq").is_dir() else found.parent
        if len(os.listdir(disk / "mq")) > 1:
            return set()
        controller = next(parent for parent in disk.parents if (parent / "subsystem").resolve().name == "pci")
        counts = {
            irq.name: sum(map(int, (system / "sys/kernel/irq" / irq.name / "per_cpu_count").read_text().split(",")))
            for irq in (controller / "msi_irqs").iterdir()
        }
        busy = [irq for irq, count in counts.items() if count * _RARE > max(counts.values())]
        lists = [(system / "proc/irq" / irq / "effective_affinity_list").read_text() for irq in busy]
        return {number for processors in lists for number in _numbers(processors)}
    except (StopIteration, OSError, ValueError):
        return set()


def keep_off_disk_processors(folder: str) -> None:
    """Leave the processors that serve the disk under ``folder`` to the parent process, if it may use more than these.

    Interrupts move, and so may what the parent may use: call it again for each longer piece of work.
    """
    # macOS has no such choice, and a container may forbid it.
    if hasattr(os, "sched_setaffinity"):
        with suppress(OSError):
            allowed = os.sched_getaffinity(os.getppid())
            os.sched_setaffinity(0, allowed - disk_processors(folder) or allowed)


def _numbers(processors: str) -> set[int]:
    """Return what a list such as ``0-3,8`` names."""
    found = set[int]()
    for part in processors.split(","):
        first, _, last = part.strip().partition("-")
        found |= set(range(int(first), int(last or first) + 1))
    return found
