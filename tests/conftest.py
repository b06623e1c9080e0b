"""Global test configuration. It seeds Hypothesis, disables forced colour and forbids skipped tests in CI.

``KVBUS_CI=1`` turns a skip (no compiler, no Node, no network namespace) into a failure, so a passing run means that
every test ran. Outside CI, a skipped test reports its reason.
"""

import gc
import os
import random
from collections.abc import Generator
from pathlib import Path

import pytest
from hypothesis import HealthCheck, settings

from tests.tiers import TIERS, tier_of

IN_CI = os.environ.get("KVBUS_CI") == "1"
_SEED_OPTION = "hypothesis_seed"
_EXAMPLES = 40
"""Outside CI, each run uses a different seed, so later runs cover the examples that one run misses."""
_CI_SEED = 1
"""CI uses a fixed seed, so that its result depends only on the commit."""

# These variables make Typer and Rich write escape codes into captured output. Typer reads them when it is imported.
for _name in ("GITHUB_ACTIONS", "FORCE_COLOR", "PY_COLORS", "TTY_COMPATIBLE"):
    os.environ.pop(_name, None)
# The quick start exports these variables, and no test may reach that cluster.
for _name in ("KVBUS_DIR", "KVBUS_CONNECT"):
    os.environ.pop(_name, None)

# Imports and simulations create many objects, so garbage is collected as rarely as in kvbus torture.
gc.set_threshold(50_000)

# By default, pytest shows the values in a failed assertion only for test modules, and not for support modules.
pytest.register_assert_rewrite("tests.live", "tests.sim", "tests.unit")

# If the variable CI is set, Hypothesis derandomizes by default, and would then ignore the seed.
_SEEDED = settings(derandomize=False, print_blob=True, max_examples=_EXAMPLES)
# A deadline measures the machine rather than the code. CI machines are shared, and local machines may be slow.
settings.register_profile("home", _SEEDED, deadline=2000)
settings.register_profile("ci", _SEEDED, deadline=None, suppress_health_check=[HealthCheck.too_slow])
settings.load_profile("ci" if IN_CI else "home")


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--tier", choices=TIERS, help="Run only the test files of one tier (tests/README.md).")


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    """Skip the files of the other tiers without importing them."""
    tier = config.getoption("tier")
    if tier and collection_path.match("test_*.py"):
        path = collection_path.relative_to(Path(__file__).parent).as_posix()
        return tier_of(path, collection_path.read_text(encoding="utf-8")) != tier or None
    return None


@pytest.hookimpl(tryfirst=True)
def pytest_configure(config: pytest.Config) -> None:
    """Choose the Hypothesis seed if none is given, so that the report header can show it."""
    if getattr(config.option, _SEED_OPTION, None) is None:
        setattr(config.option, _SEED_OPTION, str(_CI_SEED if IN_CI else random.SystemRandom().getrandbits(32)))


def pytest_collection_finish() -> None:
    """Exclude the thousands of collected tests and modules from garbage collection, because they are never freed."""
    gc.freeze()


def pytest_report_header(config: pytest.Config) -> str:
    """Show the seed even if Hypothesis does not print it."""
    return f"repeat with: --hypothesis-seed={getattr(config.option, _SEED_OPTION)}"


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter, config: pytest.Config) -> None:
    """Print the seed after failures as well, because ``-q`` hides the header."""
    if terminalreporter.stats.get("failed"):
        profile = settings.get_current_profile_name()
        seed = getattr(config.option, _SEED_OPTION)
        terminalreporter.write_line(f"Hypothesis: profile {profile}, repeat with --hypothesis-seed={seed}")


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport() -> Generator[None, pytest.TestReport, pytest.TestReport]:
    """Turn a skipped test into a failed one in CI."""
    report = yield
    _refuse_skip(report)
    return report


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report() -> Generator[None, pytest.CollectReport, pytest.CollectReport]:
    """Turn a skipped module into a failed one in CI."""
    report = yield
    _refuse_skip(report)
    return report


def _refuse_skip(report: pytest.TestReport | pytest.CollectReport) -> None:
    if IN_CI and report.skipped and not hasattr(report, "wasxfail"):
        reason = report.longrepr[2] if isinstance(report.longrepr, tuple) else str(report.longrepr)
        report.outcome = "failed"
        report.longrepr = f"KVBUS_CI=1 allows no skip: {reason}"
