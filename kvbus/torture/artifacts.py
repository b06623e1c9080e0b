"""The files that describe one run: its plan (the fault schedule), its client history and its event log."""

from __future__ import annotations

from pathlib import Path

from kvbus.sim.world import World
from kvbus.testing.history_file import write_history
from kvbus.torture.plan import Plan
from kvbus.torture.run import Result, run_plan


def run_and_save(plan: Plan, folder: Path | None) -> tuple[Result, list[Path]]:
    """Run a plan, and write ``plan.json``, ``history.jsonl`` and ``story.txt`` to ``folder`` unless it is None.

    The directory is created if necessary.

    Raises:
        OSError: A file cannot be written.
    """
    worlds: list[World] = []
    result = run_plan(plan, watch=worlds.append)
    if folder is None:
        return result, []
    folder.mkdir(parents=True, exist_ok=True)
    files = [folder / name for name in ("plan.json", "history.jsonl", "story.txt")]
    files[0].write_text(plan.to_json() + "\n", encoding="utf-8")
    write_history(result.history, files[1])
    lines = [
        f"{at:10.6f}  {name:<8} {event} {' '.join(f'{key}={value}' for key, value in fields.items())}".rstrip()
        for at, name, event, fields in worlds[0].trace.events
    ]
    files[2].write_text("\n".join(lines) + "\n", encoding="utf-8")
    return result, files
