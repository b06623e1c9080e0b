"""The markers of the test tiers take effect, and a job of the GitHub workflow selects every test."""

import ast
import re

from tests import tiers
from tests.tidy.tree import CHECKOUT, Source, dotted, sources

MARKERS = {"pytest.mark.slow": "-m slow", "pytest.mark.long": "-m long", "pytest.mark.skip": "never"}


def tier_of(source):
    return tiers.tier_of(source.path.removeprefix("tests/"), source.text)


def selections_of(script):
    """Return the pytest options, such as ``--tier data``, with which a script and the scripts that it calls run."""
    text = re.sub(r"#.*", "", (CHECKOUT / script).read_text(encoding="utf-8"))
    recipes = dict(
        re.findall(r"^([\w-]+):.*\n((?:\t.*\n)*)", (CHECKOUT / "Makefile").read_text(encoding="utf-8"), re.M)
    )
    commands = "".join(recipes[target] for target in re.findall(r"\bmake (test[\w-]*)", text))
    called = re.findall(r"run: .*(\.ci/\w+)$", text, re.M)
    return set(re.findall(r"\$\(PYTEST\).* (--tier \w+|-m \w+)$", commands, re.M)).union(*map(selections_of, called))


def markers_in(node):
    """Return the options that the markers of a decorator need. None stands for a case without any marker."""
    if isinstance(node, ast.Call) and dotted(node.func) == "pytest.mark.parametrize":
        return set().union(*map(markers_in, getattr(node.args[1], "elts", node.args[1:2])))
    return {MARKERS[dotted(each)] for each in ast.walk(node) if dotted(each) in MARKERS} or {None}


def needed_selections(source):
    """Return the pytest options that together select all tests of a file."""
    body, needed = source.tree.body, set()
    shared = [each.value for each in body if isinstance(each, ast.Assign) and dotted(each.targets[0]) == "pytestmark"]
    for test in body:
        is_definition = isinstance(test, ast.FunctionDef | ast.AsyncFunctionDef | ast.ClassDef)
        if is_definition and test.name.startswith(("test_", "Test")):
            marks = [markers_in(each) for each in (*shared, *test.decorator_list)]
            needed.update(*marks)
            if all(None in each for each in marks):
                needed.add(f"--tier {tier_of(source)}")
    is_collected = source.path.rpartition("/")[2].startswith("test_")
    return needed - {None} if is_collected or not needed else {"never"}


def test_a_job_selects_every_test():
    selected = selections_of(".github/workflows/ci.yml")
    assert [source.path for source in sources("tests") if needed_selections(source) - selected] == []


def test_each_guard_of_data_has_a_test_that_runs_for_every_change():
    guards = [source for source in sources("tests/live") if tier_of(source) == "data"]
    assert guards
    assert [source.path for source in guards if not needed_selections(source) & selections_of(".ci/run")] == []


def test_markers_and_file_names_decide_the_selection():
    test = "def test_it(): pass"
    cases = "@pytest.mark.parametrize('n', [1, pytest.param(2, marks=pytest.mark.long)])\n"
    assert needed_selections(Source("tests/unit/test_a.py", cases + test)) == {"--tier quick", "-m long"}
    assert needed_selections(Source("tests/unit/test_a.py", f"pytestmark = pytest.mark.slow\n{test}")) == {"-m slow"}
    assert needed_selections(Source("tests/unit/a_tests.py", test)) == {"never"}


def test_tier_marker_overrides_the_folder():
    marker = 'pytest.mark.tier("quick")'
    assert tiers.tier_of("sim/test_a.py", "pytestmark = pytest.mark.asyncio\n") == "data"
    assert tiers.tier_of("sim/test_a.py", f"pytestmark = {marker}\n") == "quick"
    assert tiers.tier_of("sim/test_a.py", f"pytestmark = [\n    pytest.mark.asyncio,\n    {marker},\n]\n") == "quick"


def test_every_tier_marker_takes_effect():
    """A marker on a single test would be ignored, and a misspelt tier would never run."""
    ignored = [
        source.path
        for source in sources("tests")
        for node in ast.walk(source.tree)
        if isinstance(node, ast.Call) and dotted(node.func) == "pytest.mark.tier"
        if ast.literal_eval(node.args[0]) not in {tier_of(source)}.intersection(tiers.TIERS)
    ]
    assert ignored == []
