"""A node gets all that it asks of the kernel without any capability, and reports a call that a sandbox refuses."""

import json
import os
from pathlib import Path

from tests.live.local_cluster import DIE_WITH_PARENT, unstarted_cluster
from tests.live.private_mounts import need_tools

_CALLS = ["sched_setaffinity", "sync_file_range", "close_range"]


def refused_calls(cluster):
    assert cluster.says("n1", '"serving"')
    events = [json.loads(line) for line in cluster.log("n1").splitlines() if "system_call_refused" in line]
    return [event["call"] for event in events]


def assert_needs_no_capability(cluster):
    pid = cluster.pid("n1")
    assert "CapEff:\t0000000000000000\n" in Path(f"/proc/{pid}/status").read_text()
    assert os.SCHED_BATCH in [os.sched_getscheduler(int(thread)) for thread in os.listdir(f"/proc/{pid}/task")]
    assert refused_calls(cluster) == []


def test_node_of_a_command_needs_no_capability(unharmed_cluster):
    assert_needs_no_capability(unharmed_cluster)


def test_node_of_the_test_process_needs_no_capability(tmp_path):
    with unstarted_cluster(tmp_path, nodes=1) as cluster:
        cluster.start_within({"n1": ()})
        assert_needs_no_capability(cluster)


def test_each_refused_call_is_logged_once_and_the_node_serves(tmp_path):
    need_tools("strace", "setpriv")
    calls = ",".join(_CALLS)
    sandbox = ("strace", "--daemonize", "--follow-forks", "--quiet=all", "--output=/dev/null", f"--trace={calls}")
    with unstarted_cluster(tmp_path, nodes=1) as cluster:
        cluster.start_within({"n1": (*DIE_WITH_PARENT, *sandbox, f"--inject={calls}:error=EPERM")})
        with cluster.client("n1") as client:
            client.put("key", "value")
        assert refused_calls(cluster) == _CALLS
