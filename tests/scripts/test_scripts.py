"""Each script gives its recorded output, an injected bug changes that output, and the chapters quote it exactly."""

import re

import pytest

from kvbus.cluster.paxos import Paxos
from kvbus.consensus.leader import LeaderState
from kvbus.core.health.probation import Probation
from kvbus_modes.ap.repair.tombstone_gc import TombstoneCollector
from kvbus_storage.lsm import compaction_picker
from tests.scripts.runner import FOLDER, SCRIPTS, run
from tests.tidy.tree import CHECKOUT

CHAPTERS = ("ap", "cp", "storage", "health", "client")
BUGS = {
    "raft/stale_leader.txt": (LeaderState, "_confirmed_round", lambda leader: leader.round),
    "paxos/competing_proposers.txt": (Paxos, "_persist", lambda paxos, state: True),
    "ap/tombstones.txt": (TombstoneCollector, "_others", lambda collector: []),
    "compaction/tombstones.txt": (compaction_picker, "_overlaps_deeper_level", lambda *arguments: False),
    "client/last_resort.txt": (Probation, "record_failure", lambda probation, now: None),
}
"""For a sample of the scripts, a class or module, one of its functions, and a faulty replacement."""


@pytest.mark.parametrize("script", SCRIPTS, ids=lambda script: script.relative_to(FOLDER).as_posix())
def test_script_gives_its_recorded_output(script):
    recorded = script.read_text(encoding="utf-8")
    assert re.match(r"# .+\.\n", recorded), "The first line must state the fact that the script shows."
    assert run(script) == recorded, f"If the change is intended, run: python -m tests.scripts {script}"


@pytest.mark.parametrize("name", BUGS)
def test_injected_bug_changes_the_output(name, monkeypatch):
    monkeypatch.setattr(*BUGS[name])
    assert run(FOLDER / name) != (FOLDER / name).read_text(encoding="utf-8")


@pytest.mark.parametrize("chapter", CHAPTERS)
def test_chapter_quotes_its_scripts_exactly(chapter):
    """A quotation is a code block whose opening line names the script."""
    page = (CHECKOUT / f"docs/internals/{chapter}.md").read_text(encoding="utf-8")
    quotations = re.findall(r"^```text (\S+)(\n.+?\n)```$", page, re.MULTILINE | re.DOTALL)
    assert quotations
    for path, quotation in quotations:
        # The quotation must end where a command's output ends, so that it cannot omit a line that has been added.
        assert re.search(re.escape(quotation) + r"(?=[>#\n]|\Z)", (CHECKOUT / path).read_text(encoding="utf-8")), path
