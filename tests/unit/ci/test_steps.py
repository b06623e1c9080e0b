"""The runner of the nightly checks runs every step, resumes for the same source, and ends with one table."""

import shutil

import pytest

from tests.programs import output_of, run_program
from tests.tidy.tree import CHECKOUT

pytestmark = pytest.mark.skipif(not shutil.which("git"), reason="git is not installed")

SCRIPT = f"""
set -euo pipefail
. "{CHECKOUT}/.ci/steps"
second() {{
    eval "$SECOND"
    echo "ran second"
}}
step first echo "ran first"
step second second
step third echo "ran third"
run_steps "$@"
"""


@pytest.fixture
def run(tmp_path, monkeypatch):
    """Return a function that runs the script, and returns its status, the steps that finished, and the table."""
    monkeypatch.chdir(tmp_path)
    (tmp_path / "checks").write_text(SCRIPT)
    (tmp_path / ".gitignore").write_text("/build/")
    output_of("git", "init")
    commit()

    def run(*arguments, second="true"):
        monkeypatch.setenv("SECOND", second)
        done = run_program("bash", "checks", *arguments)
        output, _, table = done.stdout.partition("\n\n")
        finished = [line.removeprefix("ran ") for line in output.splitlines() if line.startswith("ran ")]
        return done.returncode, finished, [row.rpartition("  ")[2] for row in table.splitlines()[1:]]

    return run


def commit():
    output_of("git", "add", ".")
    output_of("git", "-c", "user.name=test", "-c", "user.email=test@localhost", "commit", "--no-gpg-sign", "-m", "next")


def test_failed_step_hides_no_other_and_is_the_only_one_to_run_again(run):
    assert run(second="false") == (1, ["first", "third"], ["passed", "FAILED with status 1", "passed"])
    assert run() == (0, ["second"], ["passed earlier", "passed", "passed earlier"])


def test_interrupted_run_prints_its_table_and_resumes(run):
    assert run(second="kill -TERM $$; false") == (143, ["first"], ["passed", "interrupted", "not run"])
    assert run()[:2] == (0, ["second", "third"])


def test_step_that_another_run_has_passed_meanwhile_counts_as_passed(run):
    outcome = run(second="bash checks third > /dev/null")
    assert outcome == (0, ["first", "second"], ["passed", "passed", "passed earlier"])


def test_results_count_only_for_the_same_source(run, tmp_path):
    run("first")
    for change in (lambda: (tmp_path / "new").write_text("1"), lambda: (tmp_path / "new").write_text("2"), commit):
        change()
        assert run("first")[1] == ["first"]
        assert run("first")[1] == []


def test_arguments_choose_the_steps(run):
    assert run("third", "first") == (0, ["third", "first"], ["passed", "not run", "passed"])
    assert run("--fresh", "first") == (0, ["first"], ["passed", "not run", "passed earlier"])
    assert run("first", "fourth") == (2, [], [])
