"""The tool behind ``make mutate``."""

import shutil
import subprocess
import sys
from textwrap import dedent
from types import ModuleType

import pytest

from tests.mutation.areas import AREAS
from tests.mutation.changes import changed_lines
from tests.mutation.importer import InstrumentedLoader
from tests.mutation.journal import Journal
from tests.mutation.operators import Switches, instrument
from tests.tidy.tree import CHECKOUT


def load(body):
    code, mutations = instrument("rule.py", f"def rule(a, b):\n    {body}")
    module, switches = ModuleType("rule"), Switches()
    InstrumentedLoader(code, switches).exec_module(module)
    return module.rule, switches, [each.id for each in mutations]


@pytest.mark.parametrize(
    ("body", "arguments", "original", "mutated"),
    [
        ("return a < b", (1, 1), False, [True]),
        ("return a >= b", (1, 1), True, [False]),
        ("return a in b", (1, [1]), True, [False]),
        ("return min(a, b)", (1, 2), 1, [2]),
        ("return a and b", (0, 2), 0, [2, 0]),
        ("return a or b", (1, 2), 1, [2, 1]),
        ("return 1 if a else b", (True, 2), 1, [2]),
        ("c = [a]; c.append(b); return c", (1, 2), [1, 2], [[1]]),
        ("rule.seen = a; return vars(rule).pop('seen', b)", (1, 2), 1, [2]),
    ],
)
def test_each_switch_applies_one_mutation(body, arguments, original, mutated):
    rule, switches, mutations = load(body)
    results = []
    for active in [None, *mutations]:
        switches.active = active
        results.append(rule(*arguments))
    assert results == [original, *mutated]


def test_mutation_is_reached_only_if_it_would_change_the_decision():
    rule, switches, mutations = load("return a < b")
    rule(1, 2)
    assert not switches.reached
    rule(2, 2)
    assert switches.reached == set(mutations)


@pytest.mark.parametrize("body", ["assert a < b", "logger.info(a or b)", "if a < b: a.metrics.add(1)", "c = a"])
def test_assertions_reports_and_local_variables_are_not_mutated(body):
    assert load(body)[2] == []


def test_journal_keeps_its_entries_after_a_torn_write(tmp_path):
    path = tmp_path / "journal.jsonl"
    Journal(path).record("first", 1)
    path.write_text(path.read_text() + '["sec')
    Journal(path).record("third", 3)
    assert [Journal(path).get(key) for key in ("first", "second", "third")] == [1, None, 3]


def test_changed_lines_include_uncommitted_edits_and_new_files(tmp_path, monkeypatch):
    if not shutil.which("git"):
        pytest.skip("git is not installed")
    monkeypatch.chdir(tmp_path)
    (tmp_path / "old.py").write_text("a\nb\nc\n")
    for command in ("init", "add .", "-c user.name=test -c user.email=test@localhost commit --no-gpg-sign -m first"):
        subprocess.run(["git", *command.split()], check=True, capture_output=True)
    (tmp_path / "old.py").write_text("new\na\nedited\nc\n")
    (tmp_path / "new.py").write_text("a\nb\n")
    assert changed_lines("old.py", "HEAD") == {1, 3}
    assert changed_lines("new.py", "HEAD") == {1, 2}


def test_areas_name_existing_files():
    paths = [path for area in AREAS.values() for path in (*area.files, *(f"tests/{each}" for each in area.tests))]
    assert [path for path in paths if not (CHECKOUT / path).exists()] == []


@pytest.mark.slow
def test_second_run_tries_only_the_mutations_that_a_new_test_may_catch(tmp_path):
    shutil.copytree(CHECKOUT / "tests/mutation", tmp_path / "tests/mutation")
    test = """
        from rule import is_majority
        def test_rule():
            open("runs", "a").write(".")
            assert is_majority({0}, {1}) is {2}
    """
    files = {
        "tests/mutation/areas.py": "from types import SimpleNamespace as Area\n"
        "AREAS = {'rule': Area(files=['rule.py'], tests=['unit'])}",
        "tests/conftest.py": "from hypothesis import settings\nsettings.register_profile('ci')",
        "tests/unit/test_majority.py": dedent(test).format(2, 3, True),
        "rule.py": "def is_majority(votes, voters):\n    return voters != 0 and 2 * votes > voters",
    }
    (tmp_path / "tests/unit").mkdir()
    for name, text in files.items():
        (tmp_path / name).write_text(text)

    def run():
        (tmp_path / "runs").write_text("")
        command = [sys.executable, "-m", "tests.mutation"]
        output = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=True).stdout
        return output.strip().splitlines()[-1], len((tmp_path / "runs").read_text())

    # Each catch takes one run with the mutation and one without it.
    assert run() == ("rule: 1 of 4 caught (25%), 3 unreached", 1 + 2)
    assert run() == ("rule: 1 of 4 caught (25%), 3 unreached", 0)
    (tmp_path / "tests/unit/test_tie.py").write_text(dedent(test).format(2, 4, False))
    assert run() == ("rule: 3 of 4 caught (75%), 1 unreached", 1 + 2 * 2)
