"""A node with a full disk rejects writes, keeps serving reads and accepts writes again once space is freed."""

import resource
from collections.abc import Sequence
from pathlib import Path
from time import sleep

import pytest

from kvbus.errors import ClientError, ReadOnly
from tests.live.local_cluster import DIE_WITH_PARENT, run_kvbus, unstarted_cluster
from tests.live.private_mounts import need_images, need_mounts
from tests.live.small_disks import _BATCH, Writer, small_disk

# The small budget causes constant flushes and compactions. With the large one, the commit log append fails first.
_MUCH_UPKEEP = '[storage]\nmemory_budget = "1MiB"\n'
_NO_UPKEEP = '[storage]\nmemory_budget = "256MiB"\n'
_FILL_SECONDS = 30.0
_RECOVERY_SECONDS = 20.0
_CYCLES = 4
_BATCHES_MEANWHILE = 20
_FEW_KEYS = 300
_ALL_KEYS_AGAIN = _FEW_KEYS // _BATCH + 1


def all_read_only(errors: Sequence[ClientError]) -> bool:
    """Return whether the whole batch was rejected because the disk is full."""
    return len(errors) == _BATCH and all(isinstance(error, ReadOnly) and error.definite for error in errors)


def none(errors: Sequence[ClientError]) -> bool:
    """Return whether the whole batch succeeded."""
    return not errors


@pytest.mark.parametrize("kind", ["tmpfs", pytest.param("ext4", marks=pytest.mark.long)])
def test_full_node_serves_reads_and_resumes_writes_when_space_is_freed(kind: str, tmp_path: Path) -> None:
    need_images() if kind == "ext4" else need_mounts()
    with (
        unstarted_cluster(tmp_path / "cluster", nodes=1, settings=_MUCH_UPKEEP) as nodes,
        small_disk(nodes, "n1", kind, tmp_path / "image") as disk,
    ):
        nodes.start_within({"n1": disk.mounts.within})
        with nodes.client("n1") as client:
            writer = Writer(client, b"full", keys=30_000)
            writer.write_until(none, _RECOVERY_SECONDS)

            def is_told(errors: Sequence[ClientError]) -> bool:
                # A failed flush deletes its partial output, which may free space briefly.
                status = ("status", "--connect", nodes.node("n1").client)
                return all_read_only(errors) and "n1 is read-only" in run_kvbus(*status).stdout

            for leave_bytes in (2 << 20, 64 << 10):
                disk.fill(leave_bytes)
                writer.write_until(is_told, _FILL_SECONDS)
                writer.check(client)
                # Wait for two free-space checks. The node must neither resume writes nor fail while the disk stays
                # full.
                sleep(2.0)
                writer.write_until(all_read_only, _FILL_SECONDS)
                disk.make_room()
                seconds = writer.write_until(none, _RECOVERY_SECONDS)
                print(f"{kind}, {leave_bytes} bytes left: writes again after {seconds:.1f} s")
            flushes = nodes.engine_stat("n1", "flushes")
            writer.write_until(lambda errors: nodes.engine_stat("n1", "flushes") > flushes + 2, _FILL_SECONDS)
            writer.check(client)
            failures = nodes.engine_stat("n1", "maintenance_failures")
            print(f"{len(writer.versions)} puts, {failures} flushes or compactions failed")
        assert '"event": "read_only"' in nodes.log("n1")
        assert '"event": "fatal"' not in nodes.log("n1")
        nodes.kill("n1")
        nodes.start_within({"n1": disk.mounts.within})
        with nodes.client("n1") as client:
            writer.check(client)


def test_cluster_with_a_full_node_keeps_serving_and_reuses_no_version(tmp_path: Path) -> None:
    with unstarted_cluster(tmp_path / "cluster", settings=_NO_UPKEEP) as nodes:
        nodes.start_within(dict.fromkeys(nodes.names, DIE_WITH_PARENT))
        pid = nodes.pid("n1")
        with nodes.client("n1") as full, nodes.client("n2") as other:
            through_full, through_other = (
                Writer(full, b"one", keys=_FEW_KEYS, blind=True),
                Writer(other, b"two", keys=1000),
            )
            for cycle in range(_CYCLES):
                # A node sees a full disk coming, whereas this limit makes an append fail without warning.
                failed_batches = nodes.engine_stat("n1", "failed_batches")
                resource.prlimit(pid, resource.RLIMIT_FSIZE, (1, resource.RLIM_INFINITY))
                through_full.write_until(lambda errors: nodes.engine_stat("n1", "read_only") == 1, _FILL_SECONDS)
                if cycle % 2:
                    # In the other cycles, only the failed append tells the node to stop using its version numbers.
                    through_full.write_until(all_read_only, _RECOVERY_SECONDS)
                for _ in range(_BATCHES_MEANWHILE):
                    assert through_other.write(w=2) == []
                assert nodes.engine_stat("n1", "failed_batches") > failed_batches, (
                    "an append failed in the middle of a write"
                )
                resource.prlimit(pid, resource.RLIMIT_FSIZE, (resource.RLIM_INFINITY, resource.RLIM_INFINITY))
                nodes.wait_for_engine_stat("n1", "read_only", 0)
                for _ in range(_ALL_KEYS_AGAIN):
                    assert through_full.write() == []
            for name in nodes.names:
                with nodes.client(name) as client:
                    through_full.check(client, r=2)
                    through_other.check(client, r=2)
        print(f"{len(through_full.versions)} and {len(through_other.versions)} versions, none twice")
        assert all('"event": "fatal"' not in nodes.log(name) for name in nodes.names)


def test_full_node_stops_cleanly(tmp_path: Path) -> None:
    need_mounts()
    with (
        unstarted_cluster(tmp_path / "cluster", nodes=1, settings=_NO_UPKEEP) as nodes,
        small_disk(nodes, "n1", "tmpfs", tmp_path / "image") as disk,
    ):
        nodes.start_within({"n1": disk.mounts.within})
        disk.fill(0)
        code = nodes.terminate("n1")
        assert '"event": "stopped"' in nodes.log("n1")
        assert code == 0


@pytest.mark.slow
def test_start_on_a_full_disk_reports_it_and_succeeds_once_space_is_freed(tmp_path: Path) -> None:
    need_mounts()
    with (
        unstarted_cluster(tmp_path / "cluster", nodes=1, settings=_NO_UPKEEP) as nodes,
        small_disk(nodes, "n1", "tmpfs", tmp_path / "image") as disk,
    ):
        nodes.start_within({"n1": disk.mounts.within})
        with nodes.client("n1") as client:
            writer = Writer(client, b"stop", keys=500)
            disk.fill(100 << 10)
            writer.write_until(all_read_only, _FILL_SECONDS)
            nodes.kill("n1")
            # The node would start with the space of this file.
            (disk.mounts.view(nodes.data("n1")) / "topology.reserve").unlink()
            disk.fill(0)
            nodes.launch("n1", disk.mounts.within)
            assert nodes.exit_code("n1") == 1
            assert "No space left on device" in nodes.log("n1").splitlines()[-1]
            disk.make_room()
            nodes.start_within({"n1": disk.mounts.within})
            writer.check(client)
            writer.write_until(none, _RECOVERY_SECONDS)
