"""The autoscaler does not count, measure or remove witnesses."""

import json
from contextlib import nullcontext
from types import SimpleNamespace

from kvbus.autoscale.controller import Controller
from kvbus.autoscale.policy import Rules
from kvbus.autoscale.providers import oldest_removable_member
from kvbus.autoscale.providers.command import CommandProvider
from kvbus.autoscale.view import ClusterMonitor
from kvbus.core.topology import Member
from kvbus.local import add_node


def cluster(monkeypatch, **dcs):
    """Return a ``Watch`` of members in these data centres. The member named witness is idle and has a full disk."""
    common = {"node_id": None, "rack": "", "status": "up", "gossip_status": "up"}
    nodes = [
        {"name": name, "client": f"tcp://{name}:1", "dc": dc, "witness": name == "witness", **common}
        for name, dc in dcs.items()
    ]
    topology = {"nodes": nodes, "owners": [[0, 1]], "moving": []}
    client = SimpleNamespace(hello=lambda: {"cluster": "kv"}, topology=lambda: topology)
    monkeypatch.setattr(ClusterMonitor, "_client", lambda self: nullcontext(client))

    def stats(self, address, member):
        busy_ms, used_mib = (0, 9) if member.name == "witness" else (100, 1)
        return {"loop_busy_ms_total": busy_ms * now, "engine_log_bytes": used_mib << 20, "disk_free_mib": 10 - used_mib}

    monkeypatch.setattr(ClusterMonitor, "_query_stats", stats)
    monkeypatch.setattr("kvbus.autoscale.view.monotonic", lambda: now)
    monitor, now = ClusterMonitor(list), 0
    monitor.observe()
    now = 1
    return monitor


def test_a_witness_counts_neither_as_a_node_nor_in_the_load(monkeypatch):
    watch = cluster(monkeypatch, n1="east", n2="west", witness="north")
    rules = Rules(min=2, max=4, in_after=0, pause=0)
    controller = Controller(rules, watch, CommandProvider("true", "true"), clock=float, report=print, is_dry=True)
    assert controller.reconcile().cause == "at min"
    assert (controller.last.nodes, controller.last.load, controller.last.disk) == (2, 0.1, 0.1)


def test_a_witness_is_never_chosen_to_leave(monkeypatch):
    view = cluster(monkeypatch, n1="east", n2="west", witness="east", n3="east").observe()
    assert oldest_removable_member(view, 2) == "n3"


def test_a_witness_affects_neither_the_name_nor_the_data_centre_of_a_new_node(monkeypatch, tmp_path):
    view = cluster(monkeypatch, n1="east", n2="west", witness="east").observe()
    provider = CommandProvider(f"sh -c 'env > {tmp_path}/env'", "true")
    assert provider.new_name(view) == "n3"
    provider.add("n3", view)
    variables = (tmp_path / "env").read_text().splitlines()
    assert "KVBUS_NODE__DC=east" in variables
    assert f"KVBUS_CLUSTER__JOIN={json.dumps(['tcp://n1:1', 'tcp://n2:1'])}" in variables


def test_a_witness_does_not_fill_its_data_centre_in_a_local_cluster(monkeypatch, tmp_path):
    dcs = {"n1": "east", "n2": "west", "witness": "east"}
    members = [
        Member(name=name, client="", peer="", gossip="", dc=dcs[name], witness=name == "witness") for name in dcs
    ]
    shared = {"members": members, "replicas": {"east": 1, "west": 1}}
    monkeypatch.setattr(add_node, "load_config", lambda path, environ: SimpleNamespace(name=path.name, **shared))
    assert add_node._next_dc([SimpleNamespace(config=name, data_dir=tmp_path) for name in dcs]) == "east"
