"""The commands of docs/operations/disaster-recovery.md run as written, and print the output that the page shows.

The restore of the lost cluster is interrupted once, and ``kvbus backup --keep 1`` runs at that point. With a schedule,
that backup also runs after every step.
"""

import json
import os
import shlex
import subprocess
import sys

import pytest

from kvbus import Client
from tests.live.command_server import environment
from tests.live.local_cluster import run_kvbus
from tests.live.ports import free_base_port
from tests.live.rehearsals import export, shell, steps
from tests.live.restores import wait_for_restored_key
from tests.tidy.tree import CHECKOUT

pytestmark = pytest.mark.tier("data")


PAGE = CHECKOUT / "docs/operations/disaster-recovery.md"
KEYS = {b"key%d" % number: b"v" for number in range(10_000)}


def interrupt(arguments, client):
    with subprocess.Popen([sys.executable, "-m", "kvbus", *arguments], env=environment()) as restore:
        wait_for_restored_key(client, b"key")
        restore.kill()


@pytest.mark.parametrize("has_schedule", [False, pytest.param(True, marks=pytest.mark.long)])
def test_the_rehearsal_runs_as_written_and_loses_no_key(tmp_path, monkeypatch, has_schedule):
    ports = {"7400": free_base_port(1), "7500": free_base_port(1), "7600": free_base_port(3)}
    statuses, counts, is_scheduled = [], [], True

    def connect(port):
        return Client(f"127.0.0.1:{ports[port]}", key=tmp_path / "kv" / "keys" / "admin.key", deadline_ms=30_000)

    def scheduled_backup():
        done = run_kvbus("backup", str(tmp_path / "safe" / "backups"), "--keep", "1", "-o", "json")
        statuses.append((done.returncode, json.loads(done.stdout).get("degraded")))

    try:
        for command, expected in steps(PAGE.read_text(encoding="utf-8"), tmp_path, ports):
            program, *arguments = shlex.split(os.path.expandvars(command), comments=True)
            if program == "export":
                export(command, monkeypatch)
                continue
            if "$LOST_AT" in command:
                with connect("7400") as client:
                    interrupt(arguments, client)
                scheduled_backup()
                assert statuses[-1] == (1, True)
            done = run_kvbus(*arguments) if program == "kvbus" else shell(command)
            assert done.returncode == ("status 1" in command), f"{command}\n{done.stdout}{done.stderr}"
            assert not expected or done.stdout.strip() == expected.strip(), command
            if "keyspace add bank" in command:
                with connect("7400") as client:
                    client.put_many(KEYS, raise_on_error=True)
            if "$LOST_AT" in command or ("restore" in command and "/new" in command):
                with connect("7400" if "$LOST_AT" in command else "7500") as client:
                    counts.append(sum(1 for _ in client.scan(b"key")))
                    assert client.get(b"cart/anna").values == [b"apple"]
            # The page stops the schedule while it undoes a delete, because a backup of the same cluster is a valid one.
            is_scheduled = "--if-absent" in command or (is_scheduled and "# the mistake" not in command)
            if has_schedule and is_scheduled:
                scheduled_backup()
    finally:
        for name in ("kv", "new", "three", "saved"):
            run_kvbus("cluster", "down", "--dir", str(tmp_path / name))
    assert counts == [len(KEYS)] * 2
    assert (statuses.count((0, False)) > 20) == has_schedule
    credentials = {(tmp_path / name / "keys" / "admin.key").read_bytes() for name in ("safe", "kv", "prod", "new")}
    assert len(credentials) == 1
