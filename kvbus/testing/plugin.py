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
from argparse import ArgumentTypeError, Namespace
from collections.abc import Callable, Generator, Iterator, Mapping, Sequence
from contextlib import ExitStack, suppress
from importlib.util import find_spec
from os.path import relpath
from shutil import get_terminal_size
from typing import TYPE_CHECKING, Any, cast
from weakref import WeakKeyDictionary, WeakSet

import pytest

from kvbus.testing import time_functions

if TYPE_CHECKING:
    from kvbus.config.data_centres import Sites
    from kvbus.core.keyspace import Keyspace
    from kvbus.testing.harness.application import ApplicationClocks, Start
    from kvbus.testing.harness.cluster import Cluster
    from kvbus.testing.harness.simulated import SimulatedCluster

MODES = ("real", "sim")
_CLOCKS = ("today", "virtual", "loop", "real")
_APPLICATION_CLOCKS = ("today", "virtual")
"""With these settings, the application's clocks and randomness follow the simulation."""
_DEFAULT_NODES = 3
_MAX_NODES = 100
_REPLICAS = 3
_LISTED_THREADS = 5
_KNOWN = ("nodes", "mode", "keyspaces", "seed", "secure", "delay_ms", "time_limit_s", "clocks")
_USAGE = f"write {'=…, '.join(_KNOWN)}=…"
_CANNOT_REPEAT = (
    "--kvbus-seeds cannot repeat a unittest or Django TestCase, a test that gets its cluster from getfixturevalue, or "
    "a test under --kvbus-mode real. Write a test function with the fixture as its argument, set seed in the kvbus "
    "marker, or run pytest once for each seed with --kvbus-mode sim --kvbus-seed N."
)
_FIXTURES = frozenset({"kvbus_cluster", "kvbus_cluster_factory"})
_SEED_FIXTURE = "_kvbus_seed"
_TEST = pytest.StashKey["_RunningTest"]()
"""The current test. It is missing if another plug-in runs the tests without ``pytest_runtest_protocol``."""
_USERS = pytest.StashKey["WeakKeyDictionary[Cluster, dict[pytest.Item, list[Start]]]"]()
"""The tests that have used each simulated cluster, in order, with the starts of their clocks."""
_UNPINNED = pytest.StashKey["WeakSet[Cluster]"]()
"""The simulated clusters that take their seed from the command line."""
_SESSION_CLOCKS = pytest.StashKey["ApplicationClocks"]()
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
        default="today",
        help="the clocks that show virtual time: all, from the real date (today, the default) or from a fixed "
        "date (virtual); the event loop's (loop); or none (real)",
    )
    group.addoption(
        "--kvbus-start", type=_starts, metavar="START", help="the start of the clocks, as a failed test prints it"
    )


def _starts(text: str) -> list[Start]:
    matches = [re.fullmatch(r"(\d{1,11}(?:\.\d+)?)/(\d{1,11}(?:\.\d+)?)", part) for part in text.split(",")]
    if not all(matches):
        raise ArgumentTypeError("write time.time() and time.monotonic() at the start of a test, as in 1800000000/42.5")
    return [(float(match[1]), float(match[2])) for match in matches if match]


def _seeds(text: str) -> list[int]:
    seeds: list[int] = []
    for part in text.split(","):
        match = re.fullmatch(r"(\d+)(?:-(\d+))?", part.strip())
        if match is None or not (span := range(int(match[1]), int(match[2] or match[1]) + 1)):
            raise ArgumentTypeError(f"{part!r} is not a seed or an ascending range; write 1-200 or 3,7")
        seeds += span
    return list(dict.fromkeys(seeds))


@pytest.hookimpl(tryfirst=True)
def pytest_load_initial_conftests(early_config: pytest.Config) -> None:
    """Replace the clock functions before a ``conftest.py`` or pytest-django imports the application."""
    _prepare_clocks(early_config, early_config.known_args_namespace)


def _prepare_clocks(config: pytest.Config, options: Namespace) -> None:
    if options.kvbus_clocks in _APPLICATION_CLOCKS:
        time_functions.install()
    if options.kvbus_start:
        _clocks(config, options.kvbus_start)


def _clocks(config: pytest.Config, starts: Sequence[Start] = ()) -> ApplicationClocks:
    if _SESSION_CLOCKS not in config.stash:
        from kvbus.testing.harness.application import ApplicationClocks

        config.stash[_SESSION_CLOCKS] = ApplicationClocks(starts)
        config.add_cleanup(config.stash[_SESSION_CLOCKS].close)
    return config.stash[_SESSION_CLOCKS]


@pytest.hookimpl(tryfirst=True)
def pytest_configure(config: pytest.Config) -> None:
    """Register the ``kvbus`` marker, and choose the default mode before a ``conftest.py`` reads it."""
    config.option.kvbus_mode = config.option.kvbus_mode or ("sim" if config.option.kvbus_seeds else "real")
    config.stash[_USERS], config.stash[_UNPINNED] = WeakKeyDictionary(), WeakSet()
    _prepare_clocks(config, config.option)
    config.add_cleanup(time_functions.uninstall)
    config.addinivalue_line(
        "markers",
        "kvbus(nodes=3, mode='real', keyspaces={...}, seed=0, secure=False, delay_ms=0, time_limit_s=600, "
        "clocks='today'): configure kvbus_cluster",
    )


def pytest_collection_finish(session: pytest.Session) -> None:
    """Leave a suite that asks for no cluster as it would be without this plug-in."""
    if not (time_functions.followed or any(map(_needs_cluster, session.items))):
        time_functions.withdraw()


def _needs_cluster(item: pytest.Item) -> bool:
    return not _FIXTURES.isdisjoint(getattr(item, "fixturenames", ()))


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
    if mode == "sim" and clocks in _APPLICATION_CLOCKS and find_spec("time_machine") is None:
        config.stash[_LACKS_TIME_MACHINE] = True
    if mode == "real" and test is not None:
        test.release()
    cluster = (
        _simulated(nodes, keyspaces, seed, delay_ms, limit, clocks)
        if mode == "sim"
        else _real(nodes, keyspaces, seed, delay_ms, secure)
    )
    if mode == "sim" and "seed" not in given:
        config.stash[_UNPINNED].add(cluster)
    if test is not None:
        test.started.append(cluster)
        test.follow_cluster()
    return cluster


class _RunningTest:
    """Ties the clocks and the randomness of the process to the simulated cluster of one test."""

    def __init__(self, item: pytest.Item) -> None:
        self.item = item
        self.started: list[Cluster] = []
        self.starts: list[Start] = []
        self.is_prepared = self._has_started_clocks = self._has_virtual_clocks = False
        self._seed: int | None = None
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

    def prepare(self, seed: int, clocks: str) -> None:
        """Seed the test and stop its clocks before its cluster starts, so that its other fixtures repeat too."""
        self._seed_randomness(seed, clocks)
        if clocks == "today":
            self._start_clocks(0.0)

    def _start_clocks(self, earliest_wall: float) -> None:
        if not self._has_started_clocks:
            self.starts.append(_clocks(self.item.config).begin(earliest_wall))
            self._has_started_clocks = self._has_virtual_clocks = True

    def _end_clocks(self) -> None:
        if self._has_virtual_clocks:
            _clocks(self.item.config).end()
        self._has_started_clocks = self._has_virtual_clocks = False

    def _seed_randomness(self, seed: int, clocks: str) -> None:
        from kvbus.testing.harness.application import seeded_randomness

        self.is_prepared, self._seed, marker = True, seed, _marker(self.item).kwargs
        # The option --kvbus-clocks does not take the seeded randomness from a test whose marker asks for one run.
        if clocks not in _APPLICATION_CLOCKS and ("clocks" in marker or "seed" not in marker):
            return
        # pytest-randomly would seed random again before the call.
        if getattr(options := self.item.config.option, "randomly_reset_seed", False):
            self._randomness.enter_context(pytest.MonkeyPatch.context()).setattr(options, "randomly_reset_seed", False)
        # A seed gives the same run under --kvbus-seed and under --kvbus-seeds, which adds it to the name.
        label = f"seed{_swept_seed(self.item)}"
        name = re.sub(rf"\[{label}\]|(?<=[\[-]){label}-|-{label}(?=\])", "", self.item.nodeid.partition("::")[2])
        self._randomness.enter_context(seeded_randomness(f"{seed} {name}"))

    def follow_cluster(self) -> None:
        """Use the seed and the time of the leading cluster, and record its timeline."""
        previous, cluster = self._followed, self.leading_cluster()
        if cluster is None and previous is None and self.clusters():
            self._end_clocks()
        if cluster is None or cluster is previous:
            return
        clock = cluster.virtual_time
        # A cluster that replaces a closed one repeats its run, as Hypothesis expects of an example.
        replaces_closed = previous is not None and previous.virtual_time.is_closed
        if replaces_closed or (previous is None and cluster.seed != self._seed):
            self._seed_randomness(cluster.seed, clock.clocks)
        self._followed = cluster
        self._following.close()
        self._following.enter_context(cluster.journal.recording())
        if clock.clocks == "today":
            self._start_clocks(clock.latest_wall)
        if clock.clocks in _APPLICATION_CLOCKS:
            self._has_virtual_clocks = True
            _clocks(self.item.config).follow(clock)
        else:
            self._end_clocks()

    def release(self) -> None:
        """Restore the clocks and the randomness."""
        self._end_clocks()
        self._following.close()
        self._randomness.close()


# The innermost wrapper has restored the clocks when other plug-ins, such as pytest-timeout, read them.
@pytest.hookimpl(wrapper=True, trylast=True)
def pytest_runtest_protocol(item: pytest.Item) -> Generator[None, object, object]:
    """Run a simulated test in virtual time, from the setup of its fixtures to their teardown."""
    test = item.config.stash[_TEST] = _RunningTest(item)
    with ExitStack() as stack:
        # Test suites that never start a cluster do not pay for the import.
        if _needs_cluster(item) or "kvbus.testing.harness" in sys.modules:
            from kvbus.testing.harness.virtual_time import offer_to_loops, selector_loops_by_default

            stack.enter_context(offer_to_loops(lambda: getattr(test.leading_cluster(), "virtual_time", None)))
            if sys.platform == "win32" and _needs_cluster(item):
                stack.enter_context(selector_loops_by_default())
        stack.callback(test.release)
        return (yield)


@pytest.hookimpl(tryfirst=True)
def pytest_fixture_setup(fixturedef: pytest.FixtureDef[object], request: pytest.FixtureRequest) -> None:
    """Seed a test before its first own fixture. Fixtures of a wider scope do not run again for each test."""
    test = request.config.stash.get(_TEST, None)
    if test is None or test.is_prepared or fixturedef.scope != "function":
        return
    settings = _with_options(request.config, _swept_seed(test.item), _marker(test.item).kwargs)
    if "kvbus_cluster" in request.fixturenames and settings["mode"] == "sim":
        test.prepare(settings["seed"], settings["clocks"])
    else:
        test.follow_cluster()


@pytest.hookimpl(wrapper=True)
def pytest_runtest_call(item: pytest.Item) -> Generator[None]:
    """Seed a test that has only fixtures of a wider scope, and fail a test that has missed requested seeds.

    A test also fails if the block of a job has suppressed one of its assertions.
    """
    if _TEST in item.config.stash:
        item.config.stash[_TEST].follow_cluster()
    with ExitStack() as stack:
        if _needs_cluster(item):
            from kvbus.testing.suppressed_assertions import raising_suppressed_assertions

            stack.enter_context(raising_suppressed_assertions(item.path))
        yield
    seeds, marker = item.config.getoption("--kvbus-seeds"), _marker(item).kwargs
    if seeds and _swept_seed(item) is None and "seed" not in marker and marker.get("mode") != "real":
        for cluster in _simulated_clusters_of(item):
            if cluster in item.config.stash[_UNPINNED] and seeds != [cluster.seed]:
                pytest.fail(f"this test ran only with seed {cluster.seed}. {_CANNOT_REPEAT}", pytrace=False)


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
        users.setdefault(cluster, {})[item] = item.config.stash[_TEST].starts
    if clusters and report.when == "call":
        clocks = item.config.stash.get(_SESSION_CLOCKS, None)
        # pytest-xdist sends the attributes of a report to the process that writes the summary.
        vars(report).update(
            kvbus_has_faulted_call=any(each.journal.has_faulted_call for each in clusters),
            kvbus_overtaken_threads=sorted(clocks.overtaken_threads) if clocks else [],
        )
    if report.failed and clusters:
        if timeline := clusters[-1].journal.render(get_terminal_size().columns):
            report.sections.append(("kvbus timeline", timeline))
        # The run of a shared cluster depends on all tests that have used it.
        tests = {test: starts for cluster in clusters for test, starts in users[cluster].items()}
        tests[item] = tests.pop(item)
        report.sections.append(("kvbus_cluster", f"repeat with: {_repeat_command(tests, clusters[0].seed)}"))
    return report


def _simulated_clusters_of(item: pytest.Item) -> list[SimulatedCluster]:
    clusters = item.config.stash[_TEST].clusters() if _TEST in item.config.stash else []
    return [cast("SimulatedCluster", each) for each in clusters if hasattr(each, "virtual_time")]


def _swept_seed(item: pytest.Item) -> int | None:
    return cast("Any", item).callspec.params.get(_SEED_FIXTURE) if hasattr(item, "callspec") else None


def _repeat_command(tests: Mapping[pytest.Item, Sequence[Start]], seed: int) -> str:
    config = next(iter(tests)).config
    # The id of a test contains its seed only under --kvbus-seeds.
    swept = next((each for each in map(_swept_seed, tests) if each is not None), None)
    options = f"--kvbus-seed {seed}" if swept is None else f"--kvbus-seeds {swept}"
    if (nodes := config.getoption("--kvbus-nodes")) != _DEFAULT_NODES:
        options += f" --kvbus-nodes {nodes}"
    if (clocks := config.getoption("--kvbus-clocks")) != "today":
        options += f" --kvbus-clocks {clocks}"
    if starts := [f"{wall:.3f}/{monotonic:.3f}" for each in tests.values() for wall, monotonic in each]:
        options += f" --kvbus-start {','.join(starts)}"
    # pytest-randomly shuffles the tests, and seeds other libraries, such as Faker.
    if isinstance(shuffle_seed := config.getoption("randomly_seed", None), int):
        options += f" --randomly-seed {shuffle_seed}{' --randomly-dont-reorganize' if len(tests) > 1 else ''}"
    ids = [f"{relpath(test.path, config.invocation_params.dir)}::{test.nodeid.partition('::')[2]}" for test in tests]
    return f"pytest {shlex.join(ids)} --kvbus-mode sim {options}"


def pytest_terminal_summary(terminalreporter: Any, config: pytest.Config) -> None:
    """Report what the simulated tests did not cover. A warning would fail the suites that treat warnings as errors."""
    reports = (each for group in terminalreporter.stats.values() for each in group)
    runs = {each.nodeid: each for each in reports if hasattr(each, "kvbus_has_faulted_call")}.values()
    if runs:
        faulted = sum(each.kvbus_has_faulted_call for each in runs)
        terminalreporter.write_line(f"kvbus: {faulted} of {len(runs)} simulated runs had a fault during a call")
    if threads := sorted({name for each in runs for name in each.kvbus_overtaken_threads}):
        terminalreporter.write_line(
            f"kvbus: threads wait in real time, so virtual time did not wake {', '.join(threads[:_LISTED_THREADS])}; "
            "use asyncio, as AsyncIOScheduler does, or run pytest with --kvbus-mode real",
            yellow=True,
        )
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

    from kvbus.core.quorum import DEFAULT_QUORUM
    from kvbus.core.topology.replication_factor import needs_quorums
    from kvbus.testing.harness.simulated import SimulatedCluster
    from kvbus.testing.harness.virtual_time import DEFAULT_LIMIT_SECONDS

    replicas = min(_REPLICAS, nodes) if isinstance(nodes, int) else sum(nodes.replicas.values())
    is_local = not isinstance(nodes, int) and needs_quorums(nodes.replicas, nodes.replicas)
    quorum = "local_quorum" if is_local else DEFAULT_QUORUM
    parsed = {name: _keyspace(name, setting, replicas, quorum) for name, setting in keyspaces.items()}
    cluster = SimulatedCluster(
        nodes, parsed, seed=seed, delay_ms=delay_ms, time_limit_s=limit_s or DEFAULT_LIMIT_SECONDS, clocks=clocks
    )
    # A loop is running if an async test or fixture has called the factory.
    with suppress(RuntimeError):
        cluster.virtual_time.offer(get_running_loop())
    return cluster


def _real(nodes: int | Sites, keyspaces: Mapping[str, Any], seed: int, delay_ms: int, secure: bool) -> Cluster:
    from kvbus.system.platforms import require_posix

    require_posix("a test cluster of real nodes", "run pytest with --kvbus-mode sim")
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


def _keyspace(name: str, setting: object, n: int, quorum: str) -> Keyspace:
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
    r, w = section.r or quorum, section.w or quorum
    return Keyspace(name=name, n=n, r=r, w=w, **section.model_dump(exclude={"r", "w"}))
