"""When clients exhaust a node's file descriptors, new clients wait and connected clients are still served."""

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from random import Random
from time import monotonic

import pytest

from kvbus.client import Client, PutReply
from tests.live.local_cluster import DIE_WITH_PARENT, LocalCluster, unstarted_cluster
from tests.live.polling import wait_for
from tests.live.private_mounts import need_tools
from tests.live.wire_socket import WireSocket

# Tables may use 64 of the 256 descriptors. The slow compaction rate preserves the small tables from flushes.
_FILES = 256
_SETTINGS = '[storage]\nmemory_budget = "1MiB"\ncompaction_rate = "1MiB"\n'
_TABLES = 70
_BATCH = 64
_VALUE_BYTES = 8000
_LARGE_REPLY = 40
_LOAD_SECONDS = 60.0
_STORM_SECONDS = 20.0


def load(nodes: LocalCluster, client: Client) -> list[bytes]:
    """Write until the node has ``_TABLES`` tables, and return all keys."""
    noise = Random(1)
    keys: list[bytes] = []
    give_up = monotonic() + _LOAD_SECONDS
    while nodes.engine_stat("n1", "tables") < _TABLES:
        assert monotonic() < give_up, f"{nodes.engine_stat('n1', 'tables')} tables of {len(keys)} values"
        fresh = [b"%06d" % number for number in range(len(keys), len(keys) + _BATCH)]
        for reply in client.put_many(((key, noise.randbytes(_VALUE_BYTES)) for key in fresh), raise_on_error=False):
            assert isinstance(reply, PutReply), reply
        keys += fresh
    return keys


@contextmanager
def many_clients(address: str) -> Iterator[None]:
    """Open enough connections to exhaust the node's file descriptors."""
    with ExitStack() as clients:
        for _ in range(_FILES):
            clients.enter_context(WireSocket(address))
        yield


def wait_until_full(nodes: LocalCluster) -> None:
    """Wait until the node reaches its open file limit."""
    wait_for(lambda: open_files(nodes) >= _FILES, lambda: open_files(nodes), seconds=_STORM_SECONDS, pause_seconds=0.05)


def open_files(nodes: LocalCluster) -> int:
    pid = nodes.node("n1").pid
    return len(list(Path(f"/proc/{pid}/fd").iterdir()))


@pytest.mark.slow
def test_node_at_its_file_limit_serves_connected_clients(tmp_path: Path) -> None:
    need_tools("setpriv", "prlimit")
    with unstarted_cluster(tmp_path, nodes=1, settings=_SETTINGS) as nodes:
        nodes.start_within({"n1": (*DIE_WITH_PARENT, "prlimit", f"--nofile={_FILES}:{_FILES}")})
        with nodes.client("n1") as client:
            keys = load(nodes, client)
            with many_clients(nodes.node("n1").client):
                wait_until_full(nodes)
                found = [reply.value or b"" for reply in client.get_many(keys, raise_on_error=True)]
                assert list(map(len, found)) == [_VALUE_BYTES] * len(keys)
                large = sum(1 for _ in client.scan(with_values=True, page_keys=_LARGE_REPLY))
                assert large == len(keys)
                client.put(b"meanwhile", b"v")
                wait_until_full(nodes)
            with nodes.client("n1", deadline_ms=10_000) as late:
                assert late.get(b"meanwhile").value == b"v"
        assert nodes.terminate("n1") == 0
