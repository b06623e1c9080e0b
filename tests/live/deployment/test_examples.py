"""The programs in ``examples/`` run as their README says, and print what it shows."""

import re
import shlex
import signal
import subprocess
import sys
from contextlib import ExitStack

import pytest

from tests.live.local_cluster import local_cluster
from tests.programs import run_program
from tests.tidy.tree import CHECKOUT

EXAMPLES = CHECKOUT / "examples"
README = (EXAMPLES / "README.md").read_text(encoding="utf-8")


@pytest.fixture(scope="module")
def programs(tmp_path_factory):
    """Return a folder with the programs, which have the addresses of a cluster with the README's keyspaces."""
    folder = tmp_path_factory.mktemp("examples")
    with local_cluster(tmp_path_factory.mktemp("cluster")) as cluster:
        first, second = (cluster.node(name).client.removeprefix("tcp://") for name in ("n1", "n2"))
        for command in re.findall(r"^\$ (kvbus keyspace .*)", README, re.MULTILINE):
            subprocess.run([*shlex.split(command), "--connect", first], check=True, capture_output=True)
        for path in EXAMPLES.glob("*.py"):
            text = path.read_text(encoding="utf-8").replace("127.0.0.1:7400", first).replace("127.0.0.1:7410", second)
            assert ":74" not in text
            (folder / path.name).write_text(text, encoding="utf-8")
        yield folder


def run(*arguments, folder):
    result = run_program(sys.executable, *arguments, cwd=folder, timeout=120)
    assert result.returncode == 0, result.stdout + result.stderr
    return result.stdout


@pytest.mark.parametrize("name", ["bank_transfer.py", "feature_flags.py"])
def test_program_prints_what_the_readme_shows_also_when_it_runs_again(programs, name):
    shown = README.partition(f"$ python examples/{name}\n")[2].partition("```")[0]
    assert [run(name, folder=programs), run(name, folder=programs)] == [shown, shown]


def test_second_candidate_takes_over_with_a_higher_token(programs):
    with ExitStack() as stack:
        # A shell that runs the tests in the background ignores SIGINT, and the candidates would inherit that.
        stack.callback(signal.signal, signal.SIGINT, signal.signal(signal.SIGINT, signal.default_int_handler))

        def start(name):
            command = [sys.executable, "leader_election.py", name]
            process = stack.enter_context(subprocess.Popen(command, cwd=programs, stdout=subprocess.PIPE, text=True))
            stack.callback(process.kill)
            assert process.stdout.readline() == f"{name} is a candidate\n"
            return process

        def token(process):
            return int(process.stdout.readline().partition(" is the leader, with the fencing token ")[2])

        blue = start("blue")
        first_token, green = token(blue), start("green")
        blue.send_signal(signal.SIGINT)
        assert blue.wait(30) == 0
        assert token(green) > first_token


@pytest.mark.parametrize("mode", ["real", "sim"])
def test_example_test_passes(programs, mode):
    assert "1 passed" in run("-m", "pytest", "-q", "test_ticket_shop.py", "--kvbus-mode", mode, folder=programs)


@pytest.mark.parametrize("mode", ["real", "sim"])
def test_wishlist_test_fails_only_for_the_lossy_version(programs, mode):
    command = [sys.executable, "-m", "pytest", "-q", "test_wishlist.py", "--kvbus-mode", mode]
    output = run_program(*command, cwd=programs, timeout=120).stdout
    assert "FAILED test_wishlist.py::test_no_wish_is_lost[LossyWishlist]" in output
    assert re.search(r"assert \['(bike|kite)'\] == \['bike', 'kite'\]", output)
    assert "1 failed, 1 passed" in output


def test_billing_test_fails_only_without_the_fencing_token(programs):
    command = [sys.executable, "-m", "pytest", "-q", "test_billing.py", "--kvbus-seeds", "1-50", "-x"]
    output = run_program(*command, cwd=programs, timeout=120).stdout
    assert re.search(r"FAILED \S+-buggy\]", output)
    assert "assert [1, 1] in" in output
    assert "1 passed" in run("-m", "pytest", "-q", "test_billing.py", "-k", "fenced", folder=programs)


def test_feature_flags_pass_under_random_faults(programs):
    assert "10 passed" in run("-m", "pytest", "-q", "test_feature_flags.py", "--kvbus-seeds", "1-10", folder=programs)


def test_each_example_is_short_and_listed():
    for path in EXAMPLES.glob("*.py"):
        assert len(path.read_text(encoding="utf-8").splitlines()) < 80
        assert f"]({path.name})" in README


def test_the_example_tests_can_be_collected_in_a_checkout():
    assert "test_box_office.py::" in run(
        "-m", "pytest", "-q", "--collect-only", "-p", "no:cacheprovider", "examples", folder=CHECKOUT
    )
