"""A failed fsync stops the node, because the kernel may have dropped the pages and a retry would falsely succeed.

The tests use strace to inject errors into system calls on a chosen file.
"""

import re
from collections.abc import Callable
from pathlib import Path
from time import monotonic

import pytest

from kvbus.client import Client
from kvbus.errors import ClientError
from tests.live.local_cluster import DIE_WITH_PARENT, LocalCluster, unstarted_cluster
from tests.live.private_mounts import need_tools

_SETTINGS = '[storage]\nmemory_budget = "1MiB"\n'
_BLOCKING_COMMITS = '[durability]\nsync = "interval"\ninterval_ms = 1\n'
_FILL_SECONDS = 30.0
_BATCH = 50
_LEAST = 100
_SYNCS = "fsync", "fdatasync", "sync_file_range"
_SYNC = re.compile(rf"({'|'.join(_SYNCS)})\(\d+")


@pytest.fixture(autouse=True, scope="module")
def machine() -> None:
    """Skip the module if system call errors cannot be injected."""
    need_tools("strace", "setpriv")


def failing(trace: Path, call: str, path: Path, when: int, error: str) -> list[str]:
    """Return a command prefix that makes the ``when``-th ``call`` on ``path`` fail with ``error``.

    All syncs of that file are logged to ``trace``.
    """
    return [
        *(*DIE_WITH_PARENT, "strace", "--daemonize", "--follow-forks", "--quiet=all", f"--trace={','.join(_SYNCS)}"),
        *(f"--inject={call}:error={error}:when={when}", f"--output={trace}", "--trace-path", str(path)),
    ]


def write_until(client: Client, done: Callable[[int], bool], least_bytes: int = 0) -> dict[bytes, bytes]:
    """Write batches of new keys until ``done(error_count)`` is true, and return the acknowledged items."""
    acknowledged: dict[bytes, bytes] = {}
    give_up = monotonic() + _FILL_SECONDS
    number = errors = 0
    while not done(errors):
        assert monotonic() < give_up, f"still going on after {_FILL_SECONDS} s and {number} puts"
        items = [
            (b"sync-%d" % each, (b"%d;" % each * 60).ljust(least_bytes)) for each in range(number, number + _BATCH)
        ]
        number += _BATCH
        replies = client.put_many(items, deadline_ms=1000, raise_on_error=False)
        errors = sum(isinstance(reply, ClientError) for reply in replies)
        for (key, value), reply in zip(items, replies, strict=True):
            if not isinstance(reply, ClientError):
                acknowledged[key] = value
    return acknowledged


def syncs_from_the_failed_one_on(trace: Path) -> list[str]:
    """Return strace's lines for the failed sync and all later syncs of the file."""
    lines = trace.read_text(encoding="utf-8").splitlines()
    # If two calls overlap, strace reports the result of the first one on a separate line, which ``_SYNC`` misses.
    failed = next(index for index, line in enumerate(lines) if "INJECTED" in line)
    return [lines[failed], *filter(_SYNC.search, lines[failed + 1 :])]


def thread_of(line: str) -> str:
    """Return the id of the thread that made the call in a line of strace's output."""
    return line.split(maxsplit=1)[0]


def assert_holds(nodes: LocalCluster, acknowledged: dict[bytes, bytes]) -> None:
    """Restart the node without the fault and assert that no acknowledged write is lost."""
    nodes.start_within({"n1": DIE_WITH_PARENT})
    with nodes.client("n1") as client:
        for (key, value), reply in zip(acknowledged.items(), client.get_many(acknowledged), strict=True):
            assert not isinstance(reply, ClientError), reply
            assert reply.values == [value], key


@pytest.mark.parametrize(
    ("call", "file", "when", "error"),
    [
        pytest.param("fdatasync", "log-00000001", 5, "EIO", id="log"),
        pytest.param("fdatasync", "log-00000001", 5, "ENOSPC", id="log, no space", marks=pytest.mark.slow),
        pytest.param("sync_file_range", "log-00000001", 5, "ENOSPC", id="log, no place", marks=pytest.mark.slow),
        pytest.param("fdatasync", "table-00000001", 1, "EIO", id="table"),
        pytest.param("fdatasync", "manifest-00000001", 2, "EIO", id="manifest"),
        pytest.param("fsync", "", 8, "EIO", id="folder"),
    ],
)
def test_failed_fsync_stops_the_node_and_loses_no_acknowledged_write(
    call: str, file: str, when: int, error: str, tmp_path: Path
) -> None:
    trace = tmp_path / "trace"
    # Only blocking commits of at least 64 KiB start writeback before their fsync. With the small memory budget, a log
    # segment would hold only two of them.
    settings, least_bytes = (_BLOCKING_COMMITS, 1400) if call == "sync_file_range" else (_SETTINGS, 0)
    with unstarted_cluster(tmp_path / "cluster", nodes=1, settings=settings) as nodes:
        nodes.start_within({"n1": failing(trace, call, nodes.data("n1") / file, when, error)})
        with nodes.client("n1") as client:
            acknowledged = write_until(client, lambda errors: errors == _BATCH, least_bytes)
        assert nodes.exit_code("n1") == 1
        assert re.search(r'"event": "fatal", "level": "critical"', nodes.log("n1"))
        assert len(acknowledged) >= _LEAST
        assert_holds(nodes, acknowledged)
    failed, *later = syncs_from_the_failed_one_on(trace)
    if not file:
        # The fsync thread and the worker process both sync the directory, each for its own files. When one of them
        # fails, the other may finish the work that it has in flight. The event loop, which made the first sync during
        # start-up, must not sync again, and neither must the thread that failed.
        stopped = thread_of(failed), thread_of(trace.read_text(encoding="utf-8"))
        later = [line for line in later if thread_of(line) in stopped]
    assert not later, "a sync that has failed is not tried again"


@pytest.mark.parametrize(
    ("file", "when"),
    [
        pytest.param("table-00000001", 1, id="table"),
        pytest.param("manifest-00000001", 2, id="manifest", marks=pytest.mark.slow),
    ],
)
def test_flush_is_retried_after_enospc_on_fsync(file: str, when: int, tmp_path: Path) -> None:
    trace = tmp_path / "trace"
    with unstarted_cluster(tmp_path / "cluster", nodes=1, settings=_SETTINGS) as nodes:
        nodes.start_within({"n1": failing(trace, "fdatasync", nodes.data("n1") / file, when, "ENOSPC")})
        with nodes.client("n1") as client:
            acknowledged = write_until(client, lambda errors: nodes.engine_stat("n1", "flushes") >= 3)
        assert nodes.engine_stat("n1", "maintenance_failures") == 1
        assert "failed and will be tried again" in nodes.log("n1")
        nodes.wait_for_engine_stat("n1", "read_only", 0)
        nodes.kill("n1")
        assert_holds(nodes, acknowledged)
    assert syncs_from_the_failed_one_on(trace)
