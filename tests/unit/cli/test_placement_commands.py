"""``kvbus keyspace add --placement`` and the range options of ``kvbus scan``, against a simulated cluster."""

import json
from contextlib import nullcontext

import typer
from typer.testing import CliRunner

from kvbus.cli.cluster import keyspace
from kvbus.cli.connection import ClusterConnection
from kvbus.cli.data import scan
from tests.sim.support.worlds import settled_world


def test_a_tagged_keyspace_is_added_and_scanned_in_reverse(monkeypatch):
    world = settled_world(1, partitions=4)

    def connected(options, name="default"):
        client = world.client(keyspace=name)
        return nullcontext(ClusterConnection(client, name, "sim://n1", None))

    for module in (keyspace, scan):
        monkeypatch.setattr(module, "connected", connected)
    app, runner = typer.Typer(), CliRunner()
    app.command()(keyspace.add)
    app.command()(scan.scan)
    assert runner.invoke(app, ["add", "shop", "--placement", "tags"]).exit_code == 0
    world.client(keyspace="shop").put_many({f"{{a}}/{number}": "v" for number in range(9)})
    for options, expected in ((["--limit", "2"], "65"), (["--start", "{a}/4"], "654")):
        arguments = ["scan", "{a}/", "--ks", "shop", "--reverse", "--end", "{a}/7", "--output", "json", *options]
        assert json.loads(runner.invoke(app, arguments).stdout)["keys"] == [f"{{a}}/{digit}" for digit in expected]
    rejected = runner.invoke(app, ["scan", "--reverse"])
    assert rejected.exit_code != 0
    assert "placement keys" in " ".join(rejected.output.split())
