"""Commands that run in this process against a simulated cluster."""

from contextlib import contextmanager

from typer.testing import CliRunner

from kvbus.cli.cluster import keyspace
from kvbus.cli.connection import ClusterConnection
from kvbus.cli.data import changes, index, keys, scan, sets_and_maps, txn
from kvbus.cli.main import app
from kvbus.cli.status import command as status
from kvbus.cli.transfer import dump, load


def connect_commands(cluster, monkeypatch):
    @contextmanager
    def connected(options, name="default", routing="direct", retry_writes=False):
        with cluster.client("n1", keyspace=name) as client:
            yield ClusterConnection(client, name, "sim://n1", None)

    for module in (keyspace, changes, index, keys, scan, sets_and_maps, txn, dump, load, status):
        monkeypatch.setattr(module, "connected", connected)


def kvbus(*arguments, code=0):
    result = CliRunner().invoke(app, [*map(str, arguments)])
    assert result.exit_code == code, (result.output, result.exception)
    return result.output
