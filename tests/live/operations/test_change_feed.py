"""Change feeds on real processes: the guide's program while nodes and the program are killed, and the command."""

import json
import sqlite3
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, suppress
from functools import partial
from itertools import count
from random import Random
from threading import Event
from unittest.mock import ANY

import pytest

from kvbus import Client, ClientError
from tests.feed_guide import ADD_KEYSPACE, PROGRAM
from tests.live import polling
from tests.live.local_cluster import local_cluster

pytestmark = pytest.mark.tier("data")


WRITERS, KEYS, WRITES_PER_FAULT = 3, 300, 200
wait_for = partial(polling.wait_for, seconds=90, pause_seconds=0.1)


@pytest.fixture
def cluster(tmp_path):
    with local_cluster(tmp_path / "cluster") as running:
        subprocess.run(command(running, *ADD_KEYSPACE.split()), check=True, capture_output=True)
        with Client(running.addresses, keyspace="people", deadline_ms=30_000) as client:
            client.changes().close()
        yield running


def command(cluster, *arguments):
    return [sys.executable, "-m", "kvbus", *arguments, "--connect", cluster.addresses[0].removeprefix("tcp://")]


def write(addresses, seed, acknowledged, stopping):
    rng = Random(seed)
    with Client(addresses, keyspace="people") as client:
        users = client.collection("user/", dict)
        for number in count():
            if stopping.wait(0.005):
                return
            # A key is seldom written twice, so a later write does not hide a missed change.
            key, draw = f"{seed}-{number if rng.random() < 0.7 else rng.randrange(KEYS)}", rng.random()
            with suppress(ClientError):
                if draw < 0.2:
                    users.delete(f"{seed}-{rng.randrange(number + 1)}")
                else:
                    users.put(key, {"name": str(number)}, **({"ttl_ms": 500} if draw < 0.3 else {}))
                acknowledged.append(key)


def rows_of(path):
    with closing(sqlite3.connect(path)) as db, suppress(sqlite3.OperationalError):
        return dict(db.execute("SELECT key, name FROM users"))
    return {}


def test_sqlite_table_equals_the_collection_after_nodes_and_the_consumer_were_killed_in_turn(cluster, tmp_path):
    hosts = ",".join(address.removeprefix("tcp://") for address in cluster.addresses)
    # A second scan would hide the changes that the feed has missed.
    scan = 'db.execute("DELETE FROM users")'
    program = PROGRAM.replace("127.0.0.1:7400,127.0.0.1:7410", hosts).replace(
        scan, f"{scan}; print('scan', flush=True)"
    )
    assert ":7400," not in program
    acknowledged, stopping, path = [], Event(), tmp_path / "users.db"

    def await_writes():
        wanted = len(acknowledged) + WRITES_PER_FAULT
        wait_for(lambda: len(acknowledged) >= wanted)

    with ExitStack() as stack:
        output = stack.enter_context((tmp_path / "output").open("w"))

        def start_consumer():
            process = stack.enter_context(
                subprocess.Popen([sys.executable, "-c", program], cwd=tmp_path, stdout=output)
            )
            stack.callback(process.kill)
            return process

        threads = stack.enter_context(ThreadPoolExecutor(WRITERS))
        stack.callback(stopping.set)
        writers = [threads.submit(write, cluster.addresses, seed, acknowledged, stopping) for seed in range(WRITERS)]
        await_writes()
        consumer = start_consumer()
        wait_for(lambda: rows_of(path))
        for name in ("n1", "n2", "n3"):
            cluster.kill(name)
            await_writes()
            cluster.start(name)
            await_writes()
            assert consumer.poll() is None
            consumer.kill()
            consumer.wait()
            await_writes()
            consumer, before = start_consumer(), rows_of(path)
            wait_for(lambda before=before: rows_of(path) != before)
        stopping.set()
        for writer in writers:
            writer.result()
        with Client(cluster.addresses, keyspace="people", deadline_ms=30_000) as client:
            users = client.collection("user/", dict)
            wait_for(lambda: rows_of(path) == {key: user["name"] for key, user in users.items()})
    assert len(rows_of(path)) > WRITES_PER_FAULT
    assert (tmp_path / "output").read_text() == "scan\n"


def test_command_prints_each_batch_at_once_and_resumes_after_a_cursor(cluster):
    def first_line(is_wanted, *options):
        arguments = command(cluster, "changes", "k", "--ks", "people", *options)
        with subprocess.Popen(arguments, stdout=subprocess.PIPE, text=True) as process:
            try:
                return next(filter(is_wanted, map(json.loads, process.stdout)))
            finally:
                process.kill()

    cursor = first_line(lambda line: True)["cursor"]
    with Client(cluster.addresses, keyspace="people") as client:
        rev = client.put("key", "value").rev
    line = first_line(lambda line: line["changes"], "--after", cursor)
    assert line["changes"] == [{"key": "key", "value": "value", "rev": rev, "time_ms": ANY}]


def test_transaction_that_is_larger_than_a_page_arrives_whole(cluster):
    values = {b"key-%d" % number: Random(number).randbytes(900_000) for number in range(2)}
    add = f"keyspace add large --mode cp --placement one --value-bytes {1 << 20} --history-ms 60000"
    subprocess.run(command(cluster, *add.split()), check=True, capture_output=True)
    with Client(cluster.addresses, keyspace="large", deadline_ms=30_000) as client, client.changes() as batches:
        client.txn(put=values)
        changes = next(batch.changes for batch in batches if batch.changes)
    assert {change.key: change.value for change in changes} == values
