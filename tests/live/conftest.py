"""Fixtures for the shared clusters. Tests that share a cluster use distinct keys.

``cluster`` is for tests that stop, kill or pause nodes, and is repaired before each test. ``unharmed_cluster`` is for
tests in which no node may fail, and keeps the same processes for the whole session.
"""

from collections.abc import Iterator

import pytest

from kvbus.local import launch
from tests.live.command_server import WITHOUT_CAPABILITIES
from tests.live.local_cluster import LocalCluster, local_cluster


@pytest.fixture(scope="session", autouse=True)
def nodes_without_capabilities() -> Iterator[None]:
    """Take the capabilities from each node that this process starts, after any command that enters a namespace."""
    spawn = launch.spawn
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(
            launch, "spawn", lambda config, log, within=(): spawn(config, log, (*within, *WITHOUT_CAPABILITIES))
        )
        yield


@pytest.fixture(scope="session")
def standing_cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    """Run a three-node cluster for the session."""
    with local_cluster(tmp_path_factory.mktemp("standing") / "cluster") as running:
        yield running


@pytest.fixture(scope="session")
def unharmed_cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    """Run a three-node cluster for the session, and assert at the end that no node was restarted."""
    with local_cluster(tmp_path_factory.mktemp("unharmed") / "cluster") as running:
        pids = running.pids
        yield running
        running.assert_unharmed(pids)


@pytest.fixture
def cluster(standing_cluster: LocalCluster) -> LocalCluster:
    """Return the shared cluster once all three nodes are serving and connected to each other."""
    standing_cluster.restore()
    return standing_cluster
