"""Every mutant still fits the code that it changes, and an error in a mutant's own code is no catch."""

import re
from functools import partial

import pytest

from kvbus.consensus import quorum
from kvbus.consensus.quorum import VoteTally
from kvbus.torture.plan import read_plan
from tests.mutants import planting, trial
from tests.mutants.catalogue import CATALOGUE
from tests.mutants.planting import PLANS, Mutant, edit_method, replace_function, replace_method
from tests.tidy.tree import CHECKOUT, SHIPPED, sources


@pytest.fixture
def _undone_afterwards(monkeypatch):
    monkeypatch.setattr(planting, "install", monkeypatch.setattr)
    yield
    planting.OWN_ERRORS.clear()


@pytest.mark.usefixtures("_undone_afterwards")
@pytest.mark.parametrize("mutant", CATALOGUE, ids=lambda mutant: mutant.name)
def test_mutant_applies_and_its_test_exists(mutant):
    mutant.plant()
    if mutant.test:
        path, _, name = mutant.test.partition("[")[0].partition("::")
        assert f"def {name}(" in (CHECKOUT / path).read_text(encoding="utf-8")


def test_private_attributes_that_mutants_use_exist():
    used = {name for source in sources("tests/mutants") for name in re.findall(r"\.(_[a-z]\w+)", source.text)}
    shipped = "".join(source.text for source in sources(*SHIPPED))
    assert used - set(re.findall(r"\b_[a-z]\w+", shipped)) == set()


def test_every_saved_plan_is_readable_and_belongs_to_a_mutant():
    plans = {path: read_plan(path.read_text(encoding="utf-8")) for path in PLANS.iterdir()}
    assert plans.keys() <= {mutant.plan for mutant in CATALOGUE if not mutant.test}


@pytest.mark.usefixtures("_undone_afterwards")
def test_replacement_that_lacks_an_argument_is_refused():
    with pytest.raises(TypeError, match="has another signature"):
        replace_method(VoteTally, "add_vote", lambda self, member, is_learner: True)
    with pytest.raises(TypeError, match="has another signature"):
        replace_function(quorum.quorum_value, lambda values, learners: 0)


@pytest.mark.usefixtures("_undone_afterwards")
@pytest.mark.parametrize(
    ("new", "outcome"),
    [
        ("True or member in self._granted", "test_it"),
        ("member in self._renamed", "the mutant is broken: has_granted raises AttributeError"),
        ("self.add_vote(member)", "the mutant is broken: has_granted raises TypeError"),
    ],
)
def test_failure_in_the_mutants_own_code_is_no_catch(new, outcome, monkeypatch):
    def failing_test(arguments):
        with pytest.raises((AssertionError, AttributeError, TypeError)):
            assert not VoteTally(3).has_granted(0)
        return pytest.ExitCode.TESTS_FAILED

    monkeypatch.setattr(pytest, "main", failing_test)
    plant = partial(edit_method, VoteTally, "has_granted", "member in self._granted", new)
    caught_in, details = trial.catch(Mutant("name", "what", plant, test="file::test_it"), [])
    assert details.startswith(outcome)
    assert bool(caught_in) is (outcome == "test_it")
