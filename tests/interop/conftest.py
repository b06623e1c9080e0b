"""Fixtures for a shared cluster and for the JavaScript and C clients that connect to it."""

from collections.abc import Iterator

import pytest

from tests.interop.foreign_client import LANGUAGES, ForeignClient, OpenClient
from tests.interop.toolchains import c_command, node_command
from tests.live.local_cluster import LocalCluster, local_cluster

SOCKETS = ("dealer", "framed-dealer", "req")
TWO_KEYSPACES = '[keyspaces.default]\nmode = "ap"\n[keyspaces.ledger]\nmode = "ap"\n'


@pytest.fixture(scope="session")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    """Run a three-node cluster for the session. A test that injects a fault must repair the cluster."""
    with local_cluster(tmp_path_factory.mktemp("interop") / "cluster", settings=TWO_KEYSPACES) as running:
        yield running


@pytest.fixture(scope="session")
def node_program() -> list[str]:
    return node_command()


@pytest.fixture(scope="session")
def c_program(tmp_path_factory: pytest.TempPathFactory) -> list[str]:
    return c_command(tmp_path_factory.mktemp("c_client"))


# The clients are built first, so that no cluster is started if a toolchain is missing.
@pytest.fixture(scope="session", params=[f"{language}-{socket}" for language in LANGUAGES for socket in SOCKETS])
def client(request: pytest.FixtureRequest) -> Iterator[ForeignClient]:
    """Yield a client for each language and socket type, connected to the first node."""
    language, _, socket = request.param.partition("-")
    command: list[str] = request.getfixturevalue(f"{language}_program")
    cluster: LocalCluster = request.getfixturevalue("cluster")
    client = ForeignClient(command, cluster.node("n1").client, socket)
    yield client
    client.close()


@pytest.fixture(scope="module")
def open_client(request: pytest.FixtureRequest) -> Iterator[OpenClient]:
    """Yield a function that opens a DEALER client, given a language and a node name. The module shares the clients."""
    opened: dict[tuple[str, str], ForeignClient] = {}

    def open_it(language: str, node: str) -> ForeignClient:
        if (language, node) not in opened:
            command: list[str] = request.getfixturevalue(f"{language}_program")
            cluster: LocalCluster = request.getfixturevalue("cluster")
            opened[language, node] = ForeignClient(command, cluster.node(node).client)
        return opened[language, node]

    yield open_it
    for client in opened.values():
        client.close()


@pytest.fixture
def key(request: pytest.FixtureRequest) -> bytes:
    """Return a key that is unique to the test. The test may also use it as a prefix."""
    return f"{request.node.name} ".encode()
