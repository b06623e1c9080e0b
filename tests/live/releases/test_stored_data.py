"""The data directories, a backup and a dump of each release open with the code under test."""

from contextlib import closing
from functools import partial

import pytest

from kvbus import Client
from tests.live.local_cluster import LocalCluster, run_kvbus
from tests.live.old_code import extract, run_code_of, run_python_with
from tests.live.releases.commits import RELEASES

pytestmark = pytest.mark.timeout(300)

SETTINGS = '[keyspaces.default]\n[keyspaces.bank]\nmode = "cp"\n'
KEYSPACES = ("default", "bank")
DAY_MS = 86_400_000
VALUES = {b"small": b"v", b"large": bytes(range(256)) * 40, b"expiring": b"e"}
WRITER = f"""
import sys, kvbus
assert kvbus.__version__ == sys.argv[1], kvbus.__version__
for keyspace in {KEYSPACES}:
    with kvbus.Client(sys.argv[2:], keyspace=keyspace, deadline_ms=30_000) as client:
        client.put("deleted", "d")
        client.delete("deleted")
        for key, value in {VALUES}.items():
            client.put(key, value, **({{"ttl_ms": {DAY_MS}}} if key == b"expiring" else {{}}))
"""


def check_and_delete_keys(cluster):
    for keyspace in KEYSPACES:
        with Client(cluster.addresses, keyspace=keyspace, deadline_ms=30_000) as client:
            entries = [*client.scan(with_values=True, with_ttl=True)]
            assert {each.key: each.value for each in entries} == VALUES
            ttls_ms = {each.key: each.ttl_ms for each in entries if each.ttl_ms is not None}
            assert ttls_ms == {b"expiring": pytest.approx(DAY_MS, rel=0.01)}
            client.delete_many(VALUES)


@pytest.mark.parametrize("version", RELEASES)
def test_directories_backup_and_dump_of_a_release_open(tmp_path, version):
    source, folder, backups = tmp_path / version, tmp_path / "c", str(tmp_path / "backups")
    dumps = {keyspace: tmp_path / f"{keyspace}.jsonl" for keyspace in KEYSPACES}
    extract(RELEASES[version], source)
    # From Python 3.14 on, a dataclass with slots refuses the properties that 0.3.0 and 0.4.0 build with attrgetter.
    if version in ("0.3.0", "0.4.0"):
        tick = source / "kvbus/core/tick.py"
        text = tick.read_text(encoding="utf-8")
        tick.write_text(text.replace("attrgetter(name)", "lambda self: getattr(self, name)"), encoding="utf-8")
    with closing(LocalCluster(folder)) as cluster:
        old = LocalCluster(folder, partial(run_code_of, source))
        old.up(3, SETTINGS)
        run_python_with(source, "-c", WRITER, version, *cluster.addresses)
        run_code_of(source, ["backup", backups, "--dir", str(folder)])
        for keyspace, path in dumps.items():
            path.write_text(run_code_of(source, ["dump", "--ks", keyspace, "--dir", str(folder)]), encoding="utf-8")
        old.down()

        cluster.command("up")
        check_and_delete_keys(cluster)
        loads = [("load", str(path), "--ks", keyspace) for keyspace, path in dumps.items()]
        for commands in ([("restore", backups)], loads):
            for command in commands:
                done = run_kvbus(*command, "--dir", str(folder))
                assert done.returncode == 0, done.stderr
            check_and_delete_keys(cluster)
