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

from collections.abc import Callable, Generator, Iterator, Mapping
from contextlib import ExitStack
from typing import TYPE_CHECKING, Any, cast

import pytest

if TYPE_CHECKING:
    from kvbus.config.data_centres import Sites
    from kvbus.core.keyspace import Keyspace
    from kvbus.testing.harness.cluster import Cluster

MODES = ("real", "sim")
_DEFAULT_NODES = 3
_MAX_NODES = 100
_REPLICAS = 3
_KNOWN = ("nodes", "mode", "keyspaces", "seed", "secure", "delay_ms")


def pytest_addoption(parser: pytest.Parser) -> None:
    """Register the ``--kvbus-*`` command-line options."""
    group = parser.getgroup("kvbus", "kvbus clusters under test")
    group.addoption("--kvbus-mode", choices=MODES, default="real", help="run real processes or a simulation")
    group.addoption("--kvbus-nodes", type=int, default=_DEFAULT_NODES, metavar="N", help="number of nodes")
    group.addoption("--kvbus-seed", type=int, default=0, metavar="SEED", help="random seed of a simulated cluster")


def pytest_configure(config: pytest.Config) -> None:
    """Register the ``kvbus`` marker."""
    config.addinivalue_line(
        "markers",
        "kvbus(nodes=3, mode='real', keyspaces={...}, seed=0, secure=False, delay_ms=0): configure kvbus_cluster",
    )


@pytest.fixture
def kvbus_cluster(request: pytest.FixtureRequest) -> Iterator[Cluster]:
    """Start a cluster for this test, and remove it afterwards.

    Args:
        request: The pytest request, which provides the ``kvbus`` marker and the command-line options.

    Yields:
        A real or simulated cluster.

    Raises:
        pytest.UsageError: The marker or an option is invalid.
    """
    with _start(request.config, _marker_settings(request)) as cluster:
        yield cluster


@pytest.fixture(scope="session")
def kvbus_cluster_factory(request: pytest.FixtureRequest) -> Iterator[Callable[..., Cluster]]:
    """Provide a function that starts a cluster, for fixtures of any scope.

    Args:
        request: The pytest request, which provides the command-line options.

    Yields:
        A function that takes the arguments of the ``kvbus`` marker and returns a cluster. The cluster runs until it is
        closed or the session ends.
    """
    with ExitStack() as clusters:

        def start(**settings: object) -> Cluster:
            if unknown := [name for name in settings if name not in _KNOWN]:
                raise pytest.UsageError(f"a kvbus cluster has no setting {unknown[0]!r}; use {', '.join(_KNOWN)}")
            return clusters.enter_context(_start(request.config, settings))

        yield start


def _start(config: pytest.Config, settings: Mapping[str, object]) -> Cluster:
    nodes = _nodes(settings.get("nodes", config.getoption("--kvbus-nodes")))
    delay_ms = cast("int", settings.get("delay_ms", 0))
    if type(delay_ms) is not int or delay_ms < 0:
        raise pytest.UsageError(f"delay_ms must be a whole number of at least 0, not {delay_ms!r}")
    mode = settings.get("mode", config.getoption("--kvbus-mode"))
    seed = cast("int", settings.get("seed", config.getoption("--kvbus-seed")))
    keyspaces = {"default": "ap", **cast("Mapping[str, Any]", settings.get("keyspaces", {}))}
    if mode not in MODES:
        raise pytest.UsageError(f"kvbus mode {mode!r}: choose one of {', '.join(MODES)}")
    secure = settings.get("secure", False) is True
    if secure and mode == "sim":
        raise pytest.UsageError("a simulated cluster has no connections to encrypt; secure=True needs mode='real'")
    if mode == "sim":
        return _simulated(nodes, keyspaces, seed, delay_ms)
    return _real(nodes, keyspaces, secure, delay_ms)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item: pytest.Item) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    """Add the options that reproduce a simulated run to the report of a failed test."""
    report = yield
    fixtures: Mapping[str, object] = getattr(item, "funcargs", {})
    if report.failed and fixtures.keys() & {"kvbus_cluster", "kvbus_cluster_factory"}:
        from kvbus.testing.harness.cluster import Cluster

        seeds = [getattr(each, "seed", None) for each in fixtures.values() if isinstance(each, Cluster)]
        for seed in dict.fromkeys(seed for seed in seeds if seed is not None):
            report.sections.append(("kvbus_cluster", f"repeat with: --kvbus-mode sim --kvbus-seed {seed}"))
    return report


def _marker_settings(request: pytest.FixtureRequest) -> dict[str, object]:
    marker = request.node.get_closest_marker("kvbus")
    if marker is None:
        return {}
    unknown = [name for name in marker.kwargs if name not in _KNOWN]
    if unknown or marker.args:
        argument = unknown[0] if unknown else marker.args[0]
        raise pytest.UsageError(f"the kvbus marker does not accept {argument!r}; write kvbus({'=…, '.join(_KNOWN)}=…)")
    return dict(marker.kwargs)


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


def _simulated(nodes: int | Sites, keyspaces: Mapping[str, Any], seed: int, delay_ms: int) -> Cluster:
    from kvbus.testing.harness.simulated import SimulatedCluster

    replicas = min(_REPLICAS, nodes) if isinstance(nodes, int) else sum(nodes.replicas.values())
    parsed = {name: _keyspace(name, setting, replicas) for name, setting in keyspaces.items()}
    return SimulatedCluster(nodes, parsed, seed=seed, delay_ms=delay_ms)


def _real(nodes: int | Sites, keyspaces: Mapping[str, Any], secure: bool, delay_ms: int) -> Cluster:
    from kvbus.testing.harness.real import RealCluster

    parsed = {name: _settings(name, setting) for name, setting in keyspaces.items()}
    return RealCluster(nodes, parsed, secure=secure, delay_ms=delay_ms)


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
    return Keyspace(
        name=name,
        mode=section.mode,
        n=n,
        r=r,
        w=w,
        availability=section.availability,
        conflicts=section.conflicts,
        placement=section.placement,
        typed=section.typed,
        value_bytes=section.value_bytes,
    )
