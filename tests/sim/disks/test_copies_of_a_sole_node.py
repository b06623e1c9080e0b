"""Copies of a node without peers take their version epochs from the clock."""

from kvbus.core.keyspace import Keyspace
from kvbus.identity.node_file import IdentityFile
from kvbus.testing.harness.simulated import SimulatedCluster


def test_copies_that_start_in_the_same_millisecond_issue_different_versions(monkeypatch):
    with SimulatedCluster(1, {"default": Keyspace(name="default", n=1, r=1, w=1)}) as cluster:
        world, start, contexts = cluster.world, IdentityFile.start, set()
        saved, now_ms = world.take_image("n1"), world.processes["n1"].clock.wall_ms()

        def start_at_the_same_time(file, cluster_name, name, layout, wall_ms, wait, **options):
            return start(file, cluster_name, name, layout, now_ms, wait, **options)

        monkeypatch.setattr(IdentityFile, "start", start_at_the_same_time)
        saved.stamped = "another directory"
        for copy in (saved.kill(), saved.kill()):
            world.roll_back("n1", copy)
            cluster.sleep(1)
            assert world.processes["n1"].directory.identity.first_epoch
            with cluster.client() as client:
                contexts.add(client.put("cart", "beer").ctx)
        assert len(contexts) == 2
