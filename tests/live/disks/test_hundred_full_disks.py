"""Disks are filled and freed a hundred times under write load, with restarts in between.

The free space varies. Sometimes a log record fits but a table does not, and sometimes the node cannot even start.
"""

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path
from random import Random
from threading import Event
from time import monotonic, sleep

import pytest

from kvbus.client import Client
from kvbus.errors import ClientError
from tests.live.local_cluster import LocalCluster, unstarted_cluster
from tests.live.polling import wait_for
from tests.live.private_mounts import need_mounts
from tests.live.small_disks import Disk, Writer, small_disk
from tests.live.threads import in_threads

_SETTINGS = """
[storage]
memory_budget = "1MiB"
[keyspaces.default]
mode = "ap"
[keyspaces.strict]
mode = "cp"
"""
_FULL_DISKS = 100
_MOST_LEFT_BYTES = 2 << 20
_KEYS = 2000
_BATCH = 32
_VALUE_BYTES = 300
_RECOVERY_SECONDS = 60.0


class StrictWriter:
    """Writes its keys to a CP keyspace in a loop."""

    def __init__(self, client: Client, name: bytes) -> None:
        self._client = client
        self._name = name
        self._number = 0
        # These hold each key's last acknowledged value and the values of later puts with an unknown outcome.
        self._acknowledged: dict[bytes, bytes] = {}
        self._unknown: dict[bytes, set[bytes]] = {}
        self._revisions: dict[tuple[bytes, int], bytes] = {}

    def write(self) -> list[ClientError]:
        """Put a batch and return its errors."""
        numbers = range(self._number, self._number + _BATCH)
        self._number += _BATCH
        items = [(self._name + b"-%d" % (number % _KEYS), Random(number).randbytes(_VALUE_BYTES)) for number in numbers]
        errors: list[ClientError] = []
        for (key, value), reply in zip(
            items, self._client.put_many(items, deadline_ms=2000, raise_on_error=False), strict=True
        ):
            if not isinstance(reply, ClientError):
                assert reply.rev is not None
                assert self._revisions.setdefault((key, reply.rev), value) == value, f"revision {reply.rev} came twice"
                self._acknowledged[key] = value
                self._unknown.pop(key, None)
                continue
            errors.append(reply)
            if not reply.definite:
                self._unknown.setdefault(key, set()).add(value)
        return errors

    def check(self, client: Client) -> None:
        """Assert that every key has its last acknowledged value or a later one."""
        keys = list(self._acknowledged)
        for key, reply in zip(keys, client.get_many(keys, deadline_ms=20_000), strict=True):
            assert not isinstance(reply, ClientError), reply
            allowed = {self._acknowledged[key], *self._unknown.get(key, ())}
            assert reply.value in allowed, f"{key!r} has lost its last acknowledged value"


@contextmanager
def at_work(*writers: Writer | StrictWriter) -> Iterator[None]:
    """Run each writer in its own thread until the block exits."""
    is_over, broken = Event(), list[BaseException]()

    def work(writer: Writer | StrictWriter) -> None:
        try:
            while not is_over.is_set():
                sleep(0.05 if writer.write() else 0.005)
        except BaseException as error:
            broken.append(error)
            raise

    with in_threads(is_over, [partial(work, writer) for writer in writers]):
        yield
    assert broken == []


def restart(nodes: LocalCluster, name: str, disk: Disk, rng: Random) -> None:
    """Restart a node while its disk is full. The node may be unable to start until space is freed."""
    within = disk.mounts.within
    if rng.random() < 0.5:
        nodes.kill(name)
    else:
        assert nodes.terminate(name) == 0, nodes.log(name)[-3000:]
    for _ in range(rng.randrange(3)):
        nodes.launch(name, within)
        sleep(rng.uniform(0.0, 2.0))
        if not nodes.has_ended(name):
            nodes.kill(name)
    disk.make_room()
    nodes.start_within({name: within})


@pytest.mark.long
@pytest.mark.timeout(1200)
@pytest.mark.parametrize("count", [1, 3])
def test_hundred_full_disks_lose_no_data_and_reuse_no_version(count: int, tmp_path: Path) -> None:
    need_mounts()
    rng = Random(count)
    with ExitStack() as opened:
        nodes = opened.enter_context(unstarted_cluster(tmp_path / "cluster", nodes=count, settings=_SETTINGS))
        names = nodes.names
        disks = {name: opened.enter_context(small_disk(nodes, name, "tmpfs", tmp_path / "image")) for name in names}
        nodes.start_within({name: disks[name].mounts.within for name in names})
        addresses = nodes.addresses
        plain, strict = (opened.enter_context(Client(addresses, keyspace=each)) for each in ("default", "strict"))
        writers = [Writer(opened.enter_context(nodes.client(name)), name.encode(), keys=_KEYS) for name in names]
        strict_writers = [StrictWriter(strict, b"strict-%d" % number) for number in range(2)]
        with at_work(*writers, *strict_writers):
            begun = monotonic()
            for cycle in range(_FULL_DISKS):
                full = rng.sample(names, rng.randint(1, count))
                for name in full:
                    disks[name].fill(rng.choice((0, 64 << 10, rng.randrange(_MOST_LEFT_BYTES))))
                sleep(rng.uniform(0.0, 1.0))
                if cycle % 5 == 4:
                    restart(nodes, full[0], disks[full[0]], rng)
                for name in full:
                    disks[name].make_room()
                sleep(rng.uniform(0.5, 2.0))
                ended = [name for name in names if nodes.has_ended(name)]
                assert ended == [], nodes.log(ended[0])[-3000:]
            print(f"{_FULL_DISKS} full disks in {monotonic() - begun:.0f} s")
        nodes.start_within({})

        def write_errors() -> list:
            return [error for each in writers for error in each.write(w=count)] + strict_writers[0].write()

        wait_for(lambda: not write_errors(), lambda: write_errors()[:1], seconds=_RECOVERY_SECONDS, pause_seconds=0.5)
        for writer in writers:
            # Read all replicas, because some values may have reached only one so far.
            writer.check(plain, r=count)
        for strict_writer in strict_writers:
            strict_writer.check(strict)
        print(f"{sum(len(writer.versions) for writer in writers)} versions, none twice")
