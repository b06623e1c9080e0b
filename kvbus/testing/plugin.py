"""The pytest plug-in. Its ``kvbus_cluster`` fixture gives each test a private cluster for fault injection.

::

    @pytest.mark.kvbus(nodes=5, mode="sim", keyspaces={"carts": {"mode": "ap", "r": 1}, "bank": "cp"})
    def test_the_cart_survives(kvbus_cluster):
        with kvbus_cluster.partition("n1 | n2,n3,n4,n5"):
            ...

``nodes={"east": 3, "west": 3, "north": "witness"}, delay_ms=80`` places the nodes in data centres with a round-trip
time of 80 ms between them. The keyspace "default" always exists. Command-line options supply the settings that the
marker omits. ``kvbus_cluster_factory`` starts clusters for fixtures of a wider scope. Source: docs/guides/testing.md.
"""

from __future__ import annotations

import re
import shlex
import sys
import warnings
from argparse import ArgumentTypeError
from collections.abc import Callable, Generator, Iterator, Mapping, Sequence
from contextlib import ExitStack, suppress
from importlib import import_module
from importlib.util import find_spec
from os.path import relpath
from typing import TYPE_CHECKING, Any, cast
from weakref import WeakKeyDictionary

import pytest

if TYPE_CHECKING:
    from kvbus.config.data_centres import Sites
    from kvbus.core.keyspace import Keyspace
    from kvbus.testing.harness.cluster import Cluster
    from kvbus.testing.harness.simulated import SimulatedCluster

MODES = ("real", "sim")
_CLOCKS = ("virtual", "loop", "real")
_DEFAULT_NODES = 3
_MAX_NODES = 100
_REPLICAS = 3
_KNOWN = ("nodes", "mode", "keyspaces", "seed", "secure", "delay_ms", "time_limit_s", "clocks")
_USAGE = f"write {'=…, '.join(_KNOWN)}=…"
_FIXTURES = frozenset({"kvbus_cluster", "kvbus_cluster_factory"})
_SEED_FIXTURE = "_kvbus_seed"
_TEST = pytest.StashKey["_RunningTest"]()
"""The current test. It is missing if another plug-in runs the tests without ``pytest_runtest_protocol``."""
_USERS = pytest.StashKey["WeakKeyDictionary[Cluster, dict[pytest.Item, None]]"]()
"""The tests that have used each simulated cluster, in order."""
_LACKS_TIME_MACHINE = pytest.StashKey[bool]()


def pytest_addoption(parser: pytest.Parser) -> None:
    """Register the ``--kvbus-*`` command-line options."""
    group = parser.getgroup("kvbus", "kvbus clusters under test")
    group.addoption(
        "--kvbus-mode",
        choices=MODES,
        help="run real processes or a simulation (default: real, or sim with --kvbus-seeds)",
    )
    group.addoption("--kvbus-nodes", type=int, default=_DEFAULT_NODES, metavar="N", help="number of nodes")
    group.addoption("--kvbus-seed", type=int, default=0, metavar="SEED", help="random seed of a simulated cluster")
    group.addoption(
        "--kvbus-seeds", type=_seeds, metavar="SEEDS", help="run each simulated test with each seed, as in 1-200 or 3,7"
    )
    group.addoption(
        "--kvbus-clocks",
        choices=_CLOCKS,
        default=_CLOCKS[0],
        help="the clocks that show virtual time: all (virtual), the event loop's (loop) or none (real)",
    )


def _seeds(text: str) -> list[int]:
    seeds: list[int] = []
    for part in text.split(","):
        match = re.fullmatch(r"(\d+)(?:-(\d+))?", part.strip())
        if match is None or not (span := range(int(match[1]), int(match[2] or match[1]) + 1)):
            raise ArgumentTypeError(f"{part!r} is not a seed or an ascending range; write 1-200 or 3,7")
        seeds += span
    return list(dict.fromkeys(seeds))


@pytest.hookimpl(tryfirst=True)
def pytest_configure(config: pytest.Config) -> None:
    """Register the ``kvbus`` marker, and choose the default mode before a ``conftest.py`` reads it."""
    config.option.kvbus_mode = config.option.kvbus_mode or ("sim" if config.option.kvbus_seeds else "real")
    config.stash[_USERS] = WeakKeyDictionary()
    config.addinivalue_line(
        "markers",
        "kvbus(nodes=3, mode='real', keyspaces={...}, seed=0, secure=False, delay_ms=0, time_limit_s=600, "
        "clocks='virtual'): configure kvbus_cluster",
    )


def pytest_generate_tests(metafunc: pytest.Metafunc) -> None:
    """Repeat each simulated test for each of ``--kvbus-seeds``."""
    seeds = metafunc.config.getoption("--kvbus-seeds")
    if seeds and _SEED_FIXTURE in metafunc.fixturenames:
        settings = _marker(metafunc.definition).kwargs
        if settings.get("mode", metafunc.config.getoption("--kvbus-mode")) == "sim" and "seed" not in settings:
            metafunc.parametrize(_SEED_FIXTURE, seeds, indirect=True, ids="seed{}".format)


@pytest.fixture(scope="session", name=_SEED_FIXTURE)
def swept_seed(request: pytest.FixtureRequest) -> int | None:
    """Provide the current seed of ``--kvbus-seeds``. pytest restarts the shared clusters whenever it changes."""
    return getattr(request, "param", None)


@pytest.fixture
def kvbus_cluster(request: pytest.FixtureRequest, _kvbus_seed: int | None) -> Iterator[Cluster]:
    """Start a cluster for this test, and remove it afterwards.

    Args:
        request: The pytest request, which provides the ``kvbus`` marker and the command-line options.
        _kvbus_seed: The seed from the command line.

    Yields:
        A real or simulated cluster.

    Raises:
        pytest.UsageError: The marker or an option is invalid.
    """
    marker = _marker(request.node)
    if marker.args:
        raise pytest.UsageError(f"the kvbus marker does not accept {marker.args[0]!r}; {_USAGE}")
    with _start(request.config, _kvbus_seed, marker.kwargs) as cluster:
        yield cluster


@pytest.fixture(scope="session")
def kvbus_cluster_factory(request: pytest.FixtureRequest, _kvbus_seed: int | None) -> Iterator[Callable[..., Cluster]]:
    """Provide a function that starts a cluster, for fixtures of any scope.

    Args:
        request: The pytest request, which provides the command-line options.
        _kvbus_seed: The seed from the command line.

    Yields:
        A function that takes the arguments of the ``kvbus`` marker and returns a cluster. The cluster runs until it is
        closed or the session ends.
    """
    with ExitStack() as clusters:

        def start(**settings: object) -> Cluster:
            return clusters.enter_context(_start(request.config, _kvbus_seed, settings))

        yield start


def _marker(node: pytest.Item) -> pytest.Mark:
    return node.get_closest_marker("kvbus", pytest.mark.kvbus.mark)


def _with_options(config: pytest.Config, swept: int | None, settings: Mapping[str, object]) -> dict[str, Any]:
    """Complete a cluster's settings from the command line. ``swept`` is the current seed of ``--kvbus-seeds``."""
    options = {name: config.getoption(f"--kvbus-{name}") for name in ("nodes", "mode", "seed", "clocks")}
    return {**options, **({} if swept is None else {"seed": swept}), **settings}


def _start(config: pytest.Config, swept: int | None, given: Mapping[str, object]) -> Cluster:
    if unknown := [name for name in given if name not in _KNOWN]:
        raise pytest.UsageError(f"a kvbus cluster does not accept {unknown[0]!r}; {_USAGE}")
    settings, test = _with_options(config, swept, given), config.stash.get(_TEST, None)
    nodes, mode, seed, clocks = _nodes(settings["nodes"]), settings["mode"], settings["seed"], settings["clocks"]
    keyspaces = {"default": "ap", **settings.get("keyspaces", {})}
    if type(delay_ms := settings.get("delay_ms", 0)) is not int or delay_ms < 0:
        raise pytest.UsageError(f"delay_ms must be a whole number of at least 0, not {delay_ms!r}")
    for name, choices in (("mode", MODES), ("clocks", _CLOCKS)):
        if settings[name] not in choices:
            raise pytest.UsageError(f"kvbus {name} {settings[name]!r}: choose one of {', '.join(choices)}")
    secure = settings.get("secure", False) is True
    if secure and mode == "sim":
        raise pytest.UsageError("a simulated cluster has no connections to encrypt; secure=True needs mode='real'")
    limit = settings.get("time_limit_s")
    if limit is not None and not (isinstance(limit, int | float) and limit > 0):
        raise pytest.UsageError(f"time_limit_s must be a positive number of seconds, not {limit!r}")
    if mode == "sim" and clocks == "virtual" and find_spec("time_machine") is None:
        config.stash[_LACKS_TIME_MACHINE] = True
    if mode == "real" and test is not None:
        test.release()
    cluster = (
        _simulated(nodes, keyspaces, seed, delay_ms, limit, clocks)
        if mode == "sim"
        else _real(nodes, keyspaces, seed, delay_ms, secure)
    )
    if test is not None:
        test.started.append(cluster)
        test.follow_cluster()
    return cluster


class _RunningTest:
    """Ties the clocks and the randomness of the process to the simulated cluster of one test."""

    def __init__(self, item: pytest.Item) -> None:
        self.item = item
        self.started: list[Cluster] = []
        self.seed: int | None = None
        self._followed: SimulatedCluster | None = None
        self._following, self._randomness = ExitStack(), ExitStack()

    def clusters(self) -> list[Cluster]:
        """Return the clusters that the test has started, and those that it has received from fixtures."""
        fixtures: Mapping[str, object] = getattr(self.item, "funcargs", None) or {}
        if not (fixtures.keys() & _FIXTURES and "kvbus.testing.harness" in sys.modules):
            return self.started
        from kvbus.testing.harness.cluster import Cluster

        return self.started + [each for each in fixtures.values() if isinstance(each, Cluster)]

    def leading_cluster(self) -> SimulatedCluster | None:
        """Return the cluster whose time the test uses, or None if the test has no cluster or has a real one."""
        simulated = _simulated_clusters_of(self.item)
        return simulated[-1] if simulated and simulated == self.clusters() else None

    def seed_randomness(self, seed: int) -> None:
        from kvbus.testing.harness.application import seeded_randomness

        # A seed gives the same run under --kvbus-seed and under --kvbus-seeds, which adds it to the name.
        label = f"seed{_swept_seed(self.item)}"
        name = re.sub(rf"\[{label}\]|(?<=[\[-]){label}-|-{label}(?=\])", "", self.item.nodeid.partition("::")[2])
        self._randomness.enter_context(seeded_randomness(f"{seed} {name}"))
        self.seed = seed

    def follow_cluster(self) -> None:
        """Use the seed and the time of the leading cluster, and record its timeline."""
        previous, cluster = self._followed, self.leading_cluster()
        if cluster is None or cluster is previous:
            return
        from kvbus.testing.harness.application import virtual_clocks

        # A cluster that replaces a closed one repeats its run, as Hypothesis expects of an example.
        replaces_closed = previous is not None and previous.virtual_time.is_closed
        if replaces_closed or (previous is None and cluster.seed != self.seed):
            self.seed_randomness(cluster.seed)
        self._followed = cluster
        self._following.close()
        self._following.enter_context(cluster.journal.recording())
        if cluster.virtual_time.clocks == "virtual":
            self._following.enter_context(virtual_clocks(cluster.virtual_time))

    def release(self) -> None:
        """Restore the clocks and the randomness."""
        self._following.close()
        self._randomness.close()


# The innermost wrapper has restored the clocks when other plug-ins, such as pytest-timeout, read them.
@pytest.hookimpl(wrapper=True, trylast=True)
def pytest_runtest_protocol(item: pytest.Item) -> Generator[None, object, object]:
    """Run a simulated test in virtual time, from the setup of its fixtures to their teardown."""
    test = item.config.stash[_TEST] = _RunningTest(item)
    with ExitStack() as stack:
        # Test suites that never start a cluster do not pay for the import. On Windows, the import fails in the fixture.
        needs_cluster = sys.platform != "win32" and not _FIXTURES.isdisjoint(getattr(item, "fixturenames", ()))
        if needs_cluster or "kvbus.testing.harness" in sys.modules:
            # The import saves the functions of the module time, so it must precede a fixture that replaces them.
            import_module("kvbus.testing.harness.application")
            from kvbus.testing.harness.virtual_time import offer_to_loops

            stack.enter_context(offer_to_loops(lambda: getattr(test.leading_cluster(), "virtual_time", None)))
        stack.callback(test.release)
        return (yield)


@pytest.hookimpl(tryfirst=True)
def pytest_fixture_setup(fixturedef: pytest.FixtureDef[object], request: pytest.FixtureRequest) -> None:
    """Seed a test before its first own fixture. Fixtures of a wider scope do not run again for each test."""
    test = request.config.stash.get(_TEST, None)
    if test is None or test.seed is not None or fixturedef.scope != "function":
        return
    settings = _with_options(request.config, _swept_seed(test.item), _marker(test.item).kwargs)
    if "kvbus_cluster" in request.fixturenames and settings["mode"] == "sim":
        test.seed_randomness(settings["seed"])
    else:
        test.follow_cluster()


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_call(item: pytest.Item) -> None:
    """Seed a test that has only fixtures of a wider scope."""
    if _TEST in item.config.stash:
        item.config.stash[_TEST].follow_cluster()


@pytest.hookimpl(wrapper=True)
def pytest_runtest_teardown(item: pytest.Item) -> Generator[None]:
    """Warn about the tasks of a simulated test that have died unnoticed."""
    clusters = _simulated_clusters_of(item)
    yield
    for text in dict.fromkeys(line.text for each in clusters for line in sorted(each.journal.dead_tasks)):
        warnings.warn_explicit(text, RuntimeWarning, str(item.path), (item.location[1] or 0) + 1)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item: pytest.Item) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    """Add the timeline of a simulated run, and the command that reproduces it, to the report of a failed test."""
    report = yield
    clusters, users = _simulated_clusters_of(item), item.config.stash[_USERS]
    for cluster in clusters:
        users.setdefault(cluster, {})[item] = None
    if report.failed and clusters:
        if timeline := clusters[-1].journal.render():
            report.sections.append(("kvbus timeline", timeline))
        # The run of a shared cluster depends on all tests that have used it.
        tests = list(dict.fromkeys(test for cluster in clusters for test in users[cluster] if test is not item))
        report.sections.append(("kvbus_cluster", f"repeat with: {_repeat_command([*tests, item], clusters[0].seed)}"))
    return report


def _simulated_clusters_of(item: pytest.Item) -> list[SimulatedCluster]:
    clusters = item.config.stash[_TEST].clusters() if _TEST in item.config.stash else []
    return [cast("SimulatedCluster", each) for each in clusters if hasattr(each, "virtual_time")]


def _swept_seed(item: pytest.Item) -> int | None:
    return cast("Any", item).callspec.params.get(_SEED_FIXTURE) if hasattr(item, "callspec") else None


def _repeat_command(tests: Sequence[pytest.Item], seed: int) -> str:
    config = tests[-1].config
    # The id of a test contains its seed only under --kvbus-seeds.
    swept = next((each for each in map(_swept_seed, tests) if each is not None), None)
    options = f"--kvbus-seed {seed}" if swept is None else f"--kvbus-seeds {swept}"
    for option, default in (("--kvbus-nodes", _DEFAULT_NODES), ("--kvbus-clocks", _CLOCKS[0])):
        if (value := config.getoption(option)) != default:
            options += f" {option} {value}"
    ids = [f"{relpath(test.path, config.invocation_params.dir)}::{test.nodeid.partition('::')[2]}" for test in tests]
    return f"pytest {shlex.join(ids)} --kvbus-mode sim {options}"


def pytest_terminal_summary(terminalreporter: Any, config: pytest.Config) -> None:
    """Report a missing package. A warning would fail the suites that treat warnings as errors."""
    if _LACKS_TIME_MACHINE in config.stash:
        message = "kvbus: time.time and datetime.now did not follow virtual time; run pip install time-machine"
        terminalreporter.write_line(message, yellow=True)


def _nodes(settings: object) -> int | Sites:
    """Parse the ``nodes`` setting as a number of nodes or a layout of data centres."""
    from kvbus.config.data_centres import Sites
    from kvbus.errors import ConfigError

    if isinstance(settings, Mapping):
        try:
            return Sites.of(cast("Mapping[str, object]", settings))
        except ConfigError as error:
            raise pytest.UsageError(f"kvbus nodes: {error}") from None
    if type(settings) is not int or not 1 <= settings <= _MAX_NODES:
        raise pytest.UsageError(
            f"a kvbus cluster must have at least one node and at most {_MAX_NODES}, not {settings!r}"
        )
    return settings


def _simulated(
    nodes: int | Sites, keyspaces: Mapping[str, Any], seed: int, delay_ms: int, limit_s: float | None, clocks: str
) -> Cluster:
    from asyncio import get_running_loop

    from kvbus.testing.harness.simulated import SimulatedCluster
    from kvbus.testing.harness.virtual_time import DEFAULT_LIMIT_SECONDS

    replicas = min(_REPLICAS, nodes) if isinstance(nodes, int) else sum(nodes.replicas.values())
    parsed = {name: _keyspace(name, setting, replicas) for name, setting in keyspaces.items()}
    cluster = SimulatedCluster(
        nodes, parsed, seed=seed, delay_ms=delay_ms, time_limit_s=limit_s or DEFAULT_LIMIT_SECONDS, clocks=clocks
    )
    # A loop is running if an async test or fixture has called the factory.
    with suppress(RuntimeError):
        cluster.virtual_time.offer(get_running_loop())
    return cluster


def _real(nodes: int | Sites, keyspaces: Mapping[str, Any], seed: int, delay_ms: int, secure: bool) -> Cluster:
    from kvbus.testing.harness.real import RealCluster

    parsed = {name: _settings(name, setting) for name, setting in keyspaces.items()}
    return RealCluster(nodes, parsed, secure=secure, delay_ms=delay_ms, seed=seed)


def _settings(name: str, setting: object) -> dict[str, object]:
    """Return a keyspace's settings in the form of the configuration file. A string is shorthand for the mode."""
    if isinstance(setting, str):
        return {"mode": setting}
    if isinstance(setting, Mapping):
        return dict(cast("Mapping[str, object]", setting))
    raise pytest.UsageError(f"keyspaces[{name!r}] must be a mode's name or a table of settings, not {setting!r}")


def _keyspace(name: str, setting: object, n: int) -> Keyspace:
    from pydantic import ValidationError

    from kvbus.config.schema import KeyspaceSection
    from kvbus.core.keyspace import Keyspace

    try:
        section = KeyspaceSection.model_validate(_settings(name, setting))
    except ValidationError as error:
        first = error.errors()[0]
        raise pytest.UsageError(f"keyspaces[{name!r}] {first['loc'][0]}: {first['msg']}") from None
    if section.typed and "conflicts" in section.model_fields_set:
        raise pytest.UsageError(f"keyspaces[{name!r}] is typed, so it merges concurrent writes; omit conflicts")
    r, w = (min(2, n) if size is None else size for size in (section.r, section.w))
    return Keyspace(name=name, n=n, r=r, w=w, **section.model_dump(exclude={"r", "w"}))
