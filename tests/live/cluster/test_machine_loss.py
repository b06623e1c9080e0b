"""Three machines with four nodes each, from ``kvbus init --nodes-per-machine 4``, survive the loss of one machine.

The machines are network namespaces (see ``tests/live/machines``). The test runs this module as a program on their
network.
"""

import os
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from itertools import count
from threading import Event
from time import monotonic

import pytest

from kvbus import Client
from kvbus.errors import ClientError
from tests.live.command_server import environment
from tests.live.polling import wait_for
from tests.live.private_mounts import need_lab
from tests.programs import output_of
from tests.tidy.tree import CHECKOUT

ADDRESSES = ["10.0.0.1:7400", "10.0.0.2:7400", "10.0.0.3:7400"]
KEYSPACES = ("default", "bank")
DEPLOY = """
set -euxo pipefail
kvbus init --members a=10.0.0.1,b=10.0.0.2,c=10.0.0.3 --dir prod --nodes-per-machine 4
for machine in a b c; do
  ssh $machine "mkdir -p /opt/kvbus/bin /etc/systemd/system; cp $TOOLS/kvbus.sh /opt/kvbus/bin/kvbus"
  ssh $machine 'useradd --system kvbus; install -d /etc/kvbus'
  scp prod/$machine/* root@$machine:/etc/kvbus/
  ssh $machine 'chown kvbus /etc/kvbus/*.toml /etc/kvbus/*.key; cp /etc/kvbus/kvbus[@.]* /etc/systemd/system/'
  ssh $machine systemctl enable --now kvbus.target
done
export KVBUS_KEY=$PWD/prod/keys/admin.key KVBUS_CONNECT=10.0.0.1:7400,10.0.0.2:7400,10.0.0.3:7400 PATH
"""
# The link goes down first, so the other machines see silence and no closed connections.
POWER_OFF = (
    "ip link set eth0 down; kill -9 $(for pid in /etc/kvbus?.pid; do cat $pid; echo; done); rm -r /var/lib/kvbus"
)


@pytest.mark.long
@pytest.mark.timeout(600)
def test_losing_a_machine_loses_no_data_and_leaves_both_modes_available(tmp_path):
    need_lab()
    script = f'{DEPLOY}cd "{CHECKOUT}"\n"$PYTHON" -m tests.live.cluster.test_machine_loss\n'
    (tmp_path / "script.sh").write_text(script, encoding="utf-8")
    (tmp_path / "stage").mkdir()
    enter = ["unshare", "--net", "--mount", "--pid", "--fork", "--kill-child", "--mount-proc"]
    stage = [CHECKOUT / "tests/live/machines/stage.sh", tmp_path / "stage", tmp_path / "script.sh", sys.executable]
    print(output_of(*enter, *stage, cwd=tmp_path, env=environment()).splitlines()[-1])


def connect(**options):
    return Client(ADDRESSES, key=os.environ["KVBUS_KEY"], **options)


def keep_writing(keyspace, acknowledged, is_over):
    with connect(keyspace=keyspace, deadline_ms=2000) as client:
        for key in (b"live-%d" % number for number in count()):
            if is_over.wait(0.005):
                return
            with suppress(ClientError):
                client.put(key, key)
                acknowledged.append(key)


def write(client, keyspace, prefix):
    """Write enough keys to reach every partition, and return them."""
    keys = [b"%s-%d" % (prefix, number) for number in range(2000)]
    client.put_many({key: key for key in keys}, keyspace=keyspace, raise_on_error=True)
    return keys


def lose_a_machine():
    with connect(deadline_ms=30_000) as client:
        topology = client.topology()
    machines = [[topology["nodes"][owner]["name"][0] for owner in row] for row in topology["owners"]]
    assert all(sorted(row) == ["a", "b", "c"] for row in machines), machines
    assert len(set(map(frozenset, topology["owners"]))) == 4
    wait_for(
        lambda: subprocess.call(["kvbus", "keyspace", "add", "bank", "--mode", "cp"]) == 0,
        "a member is missing",
        pause_seconds=0.1,
    )
    is_over = Event()
    with connect(deadline_ms=30_000) as client, ThreadPoolExecutor() as pool:
        acknowledged = {keyspace: write(client, keyspace, b"before") for keyspace in KEYSPACES}
        writers = [pool.submit(keep_writing, *each, is_over) for each in acknowledged.items()]

        def wait_for_writes():
            goal = {keyspace: len(keys) + 200 for keyspace, keys in acknowledged.items()}
            wait_for(
                lambda: all(len(acknowledged[each]) > goal[each] for each in KEYSPACES),
                "writes have stalled",
                pause_seconds=0.1,
            )

        try:
            wait_for_writes()
            subprocess.run(["ssh", "a", POWER_OFF], check=True)
            lost_at = monotonic()
            wait_for_writes()
            seconds = monotonic() - lost_at
        finally:
            is_over.set()
        for writer in writers:
            writer.result()
    # The first address of this new client belongs to the lost machine. No operation may fail from here on.
    with connect(deadline_ms=30_000) as client:
        for keyspace, keys in acknowledged.items():
            keys += write(client, keyspace, b"after")
            replies = client.get_many(keys, keyspace=keyspace, raise_on_error=True)
            assert [key for key, reply in zip(keys, replies, strict=True) if reply.values != [key]] == []
    total = sum(map(len, acknowledged.values()))
    print(f"all {total} acknowledged writes were read back; 200 writes per mode took {seconds:.1f} s after the loss")


if __name__ == "__main__":
    lose_a_machine()
