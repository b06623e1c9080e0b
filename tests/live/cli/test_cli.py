"""The CLI's commands, JSON output and exit codes, tested against a real three-node cluster."""

import json
import re
import shlex
import subprocess
import sys
from pathlib import Path
from time import monotonic
from typing import Any

import pytest

from kvbus import Client
from tests.live.cluster_commands import as_json
from tests.live.command_server import environment
from tests.live.local_cluster import LocalCluster, local_cluster, run_kvbus
from tests.live.ports import free_base_port

Json = dict[str, Any]


def kvbus(cluster: LocalCluster, *arguments: str) -> subprocess.CompletedProcess[str]:
    return run_kvbus(*arguments, "--dir", str(cluster.folder))


def test_cluster_json_has_the_documented_fields_and_ports(cluster: LocalCluster) -> None:
    nodes: list[Json] = json.loads((cluster.folder / "cluster.json").read_text())["nodes"]
    assert [node["name"] for node in nodes] == ["n1", "n2", "n3"]
    base = int(nodes[0]["client"].rpartition(":")[2])
    for number, node in enumerate(nodes):
        assert list(node) == ["name", "client", "peer", "gossip", "http", "pid", "config", "data_dir"]
        first = base + 10 * number
        assert [node["client"], node["peer"], node["gossip"]] == [f"tcp://127.0.0.1:{first + n}" for n in range(3)]
        assert node["http"] == f"127.0.0.1:{first + 3}"
        assert Path(node["data_dir"]) == cluster.folder / node["name"] / "data"
        assert Path(node["config"]) == cluster.folder / node["name"] / "config.toml"
        assert isinstance(node["pid"], int)


@pytest.mark.parametrize("asked", [["--raw"], []], ids=["by option", "into a pipe"])
def test_raw_or_piped_get_prints_only_the_value(cluster: LocalCluster, asked: list[str]) -> None:
    def raw(key: str, *options: str) -> tuple[int, bytes, str]:
        command = [sys.executable, "-m", "kvbus", "get", key, *asked, *options, "--dir", str(cluster.folder)]
        done = subprocess.run(command, capture_output=True, check=False)
        return done.returncode, done.stdout, done.stderr.decode()

    value = bytes(range(256)) + b"\n\n"
    with Client(cluster.addresses) as client:
        client.put_many([("raw", value), ("raw-empty", b"")], raise_on_error=True, w=3)
        client.delete("raw-twins", w=3)
        for each in "ab":
            client.put("raw-twins", each, ctx=b"", w=3)
    assert raw("raw") == (0, value, "")
    assert raw("raw-empty") == (0, b"", "")
    assert raw("raw-absent") == (3, b"", "kvbus: raw-absent has no value in keyspace default\n")
    code, written, said = raw("raw-twins")
    assert (code, written) == (1, b"")
    assert re.fullmatch(r"kvbus: raw-twins has 2 siblings, .*: kvbus put .*--ctx \w+ raw-twins VALUE\n", said)
    assert raw("raw", "--receipt")[0] == (2 if asked else 0)


def test_explicit_table_output_is_used_in_a_pipe(cluster: LocalCluster) -> None:
    as_json(cluster, "put", "raw-table", "beer")
    assert re.search(r"^raw-table +beer +D", kvbus(cluster, "get", "raw-table", "-o", "table").stdout, re.MULTILINE)


def test_put_and_get_report_the_same_clock(cluster: LocalCluster) -> None:
    put = as_json(cluster, "put", "story", "once")
    assert list(put) == ["key", "ctx", "clock", "rev", "degraded"]
    get = as_json(cluster, "get", "story")
    assert list(get) == ["key", "values", "ctx", "clock", "rev", "degraded"]
    assert (get["key"], get["values"], get["rev"], get["degraded"]) == ("story", ["once"], None, False)
    assert bytes.fromhex(get["ctx"])
    assert get["clock"] == put["clock"] == [["n1", 1]]


def test_connected_node_is_the_coordinator(cluster: LocalCluster) -> None:
    addresses = {node: cluster.node(node).client for node in cluster.names}
    first = json.loads(run_kvbus("put", "turns", "a", "--connect", addresses["n2"], "-o", "json").stdout)
    assert first["clock"] == [["n2", 1]]
    both = f"{addresses['n3']},{addresses['n1']}"
    second = json.loads(run_kvbus("put", "turns", "b", "--connect", both, "--ctx", first["ctx"], "-o", "json").stdout)
    assert second["clock"] == [["n2", 1], ["n3", 1]]
    assert as_json(cluster, "get", "turns")["values"] == ["b"]


def test_blind_puts_are_siblings_until_a_context_resolves_them(cluster: LocalCluster) -> None:
    as_json(cluster, "put", "twins", "a", "--ctx", "")
    as_json(cluster, "put", "twins", "b", "--ctx", "")
    found = as_json(cluster, "get", "twins", "--debug")
    assert sorted(found["values"]) == ["a", "b"]
    assert found["clock"] == [["n1", 2]]
    assert [(name, counter) for name, _, counter in found["dots"]] == [("n1", 1), ("n1", 2)]
    as_json(cluster, "put", "twins", "ab", "--ctx", found["ctx"])
    assert as_json(cluster, "get", "twins")["values"] == ["ab"]


@pytest.mark.parametrize("key", ["the twins'", "-twins"])
def test_the_line_that_resolves_siblings_can_be_pasted(cluster: LocalCluster, key: str) -> None:
    where = ("--dir", str(cluster.folder))
    for value in ("a", "b"):
        assert run_kvbus("put", *where, "--ctx", "", "--", key, value).returncode == 0
    (line,) = [
        line for line in run_kvbus("get", *where, "-o", "table", "--", key).stdout.splitlines() if "kvbus put" in line
    ]
    words = shlex.split(line)
    assert words[0] == "kvbus"
    assert run_kvbus(*words[1:-1], "both").returncode == 0
    assert json.loads(run_kvbus("get", *where, "-o", "json", "--", key).stdout)["values"] == ["both"]


def test_a_deleted_and_an_absent_key_are_not_found(cluster: LocalCluster) -> None:
    absent = as_json(cluster, "get", "never", code=3)
    assert (absent["values"], absent["clock"]) == ([], [])
    put = as_json(cluster, "put", "gone", "x")
    as_json(cluster, "delete", "gone", "--ctx", put["ctx"])
    deleted = as_json(cluster, "get", "gone", code=3)
    assert deleted["values"] == []
    assert deleted["clock"] == [["n1", 2]]
    result = kvbus(cluster, "get", "gone")
    assert (result.returncode, result.stdout) == (3, "")
    assert result.stderr == "kvbus: gone has no value in keyspace default\n"


def test_all_keys_with_a_prefix_are_deleted_and_no_others(cluster: LocalCluster) -> None:
    with Client(cluster.addresses) as client:
        client.put_many([(f"cli-all/{number}", "v") for number in range(5)] + [("cli-al", "v")], raise_on_error=True)
    assert as_json(cluster, "delete", "cli-all/", "--prefix") == {"deleted": 5, "degraded": False}
    assert as_json(cluster, "delete", "cli-all/", "--prefix") == {"deleted": 0, "degraded": False}
    assert kvbus(cluster, "get", "cli-al").returncode == 0
    assert kvbus(cluster, "delete", "cli-al", "--prefix", "--receipt").returncode == 2


def test_incr_in_an_ap_keyspace_is_rejected_with_advice(cluster: LocalCluster) -> None:
    done = kvbus(cluster, "incr", "cli-count")
    assert done.returncode == 1
    assert "concurrent increments would conflict; use a CP keyspace" in done.stderr


def test_get_shows_remaining_ttl_and_touch_extends_it(cluster: LocalCluster) -> None:
    as_json(cluster, "put", "cli-life", "x", "--ttl-ms", "600000")
    touched = as_json(cluster, "touch", "cli-life", "9000000")
    assert touched == {"key": "cli-life", "touched": True, "degraded": False}
    (left,) = as_json(cluster, "get", "cli-life")["ttls_ms"]
    assert 600_000 < left <= 9_000_000
    assert "expires in" in kvbus(cluster, "get", "cli-life", "-o", "table").stdout
    absent = as_json(cluster, "touch", "cli-never", "1000", code=3)
    assert absent == {"key": "cli-never", "touched": False, "degraded": False}


def test_receipt_and_explain_are_printed_on_request(cluster: LocalCluster) -> None:
    put = as_json(cluster, "put", "worth", "x", "--w", "3", "--receipt")
    assert put["receipt"]["replicas"] == ["n1", "n2", "n3"]
    get = as_json(cluster, "get", "worth", "--r", "2", "--receipt", "--explain")
    assert get["receipt"]["acks"] == 2
    assert get["explain"]["coordinator"] == "n1"
    drawn = kvbus(cluster, "get", "worth", "--explain").stdout
    assert all(f"{n} {word}" in drawn for n, word in enumerate(("partition", "coordinator", "replicas"), 1))


def test_binary_value_is_read_from_stdin_and_printed_as_base64(cluster: LocalCluster) -> None:
    done = subprocess.run(
        [sys.executable, "-m", "kvbus", "put", "binary", "-", "--dir", str(cluster.folder)],
        env=environment(),
        input=b"a\xffb",
        check=False,
    )
    assert done.returncode == 0
    assert as_json(cluster, "get", "binary")["values"] == [{"b64": "Yf9i"}]


def test_value_expires_after_its_ttl(cluster: LocalCluster) -> None:
    as_json(cluster, "put", "brief", "x", "--ttl-ms", "1")
    as_json(cluster, "get", "brief", code=3)


def test_load_names_bad_lines_and_stores_all_others(cluster: LocalCluster, tmp_path: Path) -> None:
    file = tmp_path / "pairs.jsonl"
    lines = [json.dumps({"key": f"load-{n:04}", "value": {"n": n}}) for n in range(3000)]
    lines[1] = '{"key": 7}'
    lines[2500] = "nonsense"
    file.write_text("\n".join(lines) + "\n")
    report = as_json(cluster, "load", str(file), code=1)
    assert (report["loaded"], report["failed"], report["bad_lines"]) == (2998, 0, [2, 2501])
    assert as_json(cluster, "get", "load-2999")["values"] == ['{"n":2999}']
    listing = as_json(cluster, "scan", "load-", "--values")
    assert listing["degraded"] is False
    assert sorted(listing["keys"]) == [f"load-{n:04}" for n in range(3000) if n not in (1, 2500)]
    assert dict(zip(listing["keys"], listing["values"], strict=True))["load-0003"] == ['{"n":3}']
    assert len(as_json(cluster, "scan", "load-", "--limit", "7")["keys"]) == 7


def test_rejected_request_reports_its_error_code(cluster: LocalCluster) -> None:
    assert as_json(cluster, "get", "x", "--ks", "nope", code=1)["error"]["code"] == "unknown_keyspace"
    assert as_json(cluster, "put", "x", "v" * 10_241, code=1)["error"]["code"] == "too_large"
    cas = as_json(cluster, "cas", "x", "v", "--rev", "0", code=1)["error"]
    assert (cas["code"], cas["definite"]) == ("unsupported", True)


@pytest.mark.parametrize(
    "arguments",
    [
        ("get",),
        ("get", ""),
        ("get", "k", "--r", "0"),
        ("get", "k", "--cl", "most"),
        ("put", "k", "v", "--ctx", "xyz"),
        ("get", "k", "--nope"),
        ("get", "k", "--connect", "localhost"),
        ("get", "k", "--connect", "tcp://localhost:7400,"),
        ("frob",),
    ],
)
def test_usage_error_exits_with_status_2(cluster: LocalCluster, arguments: tuple[str, ...]) -> None:
    done = kvbus(cluster, *arguments)
    assert done.returncode == 2
    assert "Traceback" not in done.stderr


def test_missing_cluster_address_error_names_dir_and_connect() -> None:
    done = run_kvbus("get", "k")
    assert done.returncode == 2
    assert "--dir" in done.stderr
    assert "--connect" in done.stderr


def test_status_asks_each_node_and_ring_shows_all_partitions(cluster: LocalCluster, monkeypatch) -> None:
    monkeypatch.setenv("COLUMNS", "120")
    status = as_json(cluster, "status")
    assert [(node["name"], node["status"], node["reachable"]) for node in status["nodes"]] == [
        (name, "up", True) for name in cluster.names
    ]
    assert status["keyspaces"]["default"]["mode"] == "ap"
    ring = as_json(cluster, "ring")
    assert len(ring["owners"]) == ring["partitions"] == 64
    assert all(sorted(row) == cluster.names for row in ring["owners"])
    assert [node["replicas"] for node in ring["nodes"]] == [64, 64, 64]
    assert "63: n" in kvbus(cluster, "ring").stdout
    status = kvbus(cluster, "status").stdout
    assert re.search(r"default +AP +2 of 3 +2 of 3 +the last write, unless either is degraded +degraded", status)


def test_check_reports_ok_or_its_findings(tmp_path: Path) -> None:
    # The faults of other tests can leave a member of the shared cluster flapping, which is a finding.
    with local_cluster(tmp_path / "cluster") as cluster:
        assert as_json(cluster, "check") == {"cluster": cluster.folder.name, "ok": True, "findings": []}
        assert kvbus(cluster, "check").stdout.startswith("ok: all 3 nodes ")
        cluster.kill("n3")
        done = kvbus(cluster, "check")
        assert (done.returncode, done.stderr) == (1, "")
        assert re.match(
            r"n3 (does not answer|is (suspect|down): it does not answer, and .* cannot reach it)\n", done.stdout
        )
        assert as_json(cluster, "check", code=1)["findings"][0]["name"] == "n3"


def test_node_loss_fails_strict_quorums_and_degrades_best_effort_ones(cluster: LocalCluster) -> None:
    pid = cluster.pid("n3")
    assert kvbus(cluster, "cluster", "kill", "n3").stdout == "killed n3\n"
    states = {node["name"]: node["state"] for node in as_json(cluster, "cluster", "status")["nodes"]}
    assert states == {"n1": "running", "n2": "running", "n3": "stopped"}
    refused = as_json(cluster, "put", "strict", "x", "--w", "3", code=4)["error"]
    assert (refused["code"], refused["definite"], refused["required"], refused["alive"]) == ("no_quorum", True, 3, 2)
    result = kvbus(cluster, "get", "strict", "--cl", "all")
    assert (result.returncode, result.stderr.count("\n")) == (4, 1)
    kvbus(cluster, "cluster", "stop", "n2")
    alone = as_json(cluster, "put", "lonely", "x")
    assert (alone["degraded"], alone["acks"]) == (True, 1)
    seen = as_json(cluster, "status")["nodes"]
    assert [node["reachable"] for node in seen] == [True, False, False]
    assert seen[0]["sees"] == {"n1": "up", "n2": "down", "n3": "down"}
    for name in ("n2", "n3"):
        assert kvbus(cluster, "cluster", "start", name).returncode == 0
    assert cluster.pid("n3") != pid
    assert as_json(cluster, "put", "strict", "x", "--w", "3")["degraded"] is False


def test_peers_report_a_killed_node_as_down_until_it_restarts(cluster: LocalCluster) -> None:
    def statuses() -> list[tuple[str, str, list[str]]]:
        return [(node["name"], node["status"], node["witnesses"]) for node in as_json(cluster, "status")["nodes"]]

    all_up: list[tuple[str, str, list[str]]] = [("n1", "up", []), ("n2", "up", []), ("n3", "up", [])]
    assert statuses() == all_up
    cluster.kill("n3")
    give_up = monotonic() + 10
    while (seen := statuses()) != [*all_up[:2], ("n3", "down", ["n1", "n2"])]:
        assert monotonic() < give_up, seen
    assert re.search(r"n3 +down +127\.0\.0\.1:", kvbus(cluster, "status").stdout)
    while not cluster.metric("n2", 'kvbus_gossip_status{member="n3",status="down"}'):
        assert monotonic() < give_up, "n2 does not say so"
    cluster.start("n3")
    assert statuses() == all_up


def test_unreachable_cluster_is_a_definite_error() -> None:
    port = free_base_port(1)
    done = run_kvbus("put", "k", "v", "--connect", f"tcp://127.0.0.1:{port}", "-o", "json")
    assert done.returncode == 1
    error = json.loads(done.stdout)["error"]
    assert (error["code"], error["definite"]) == ("unreachable", True)


def test_a_running_cluster_is_not_started_twice(cluster: LocalCluster) -> None:
    done = kvbus(cluster, "cluster", "up")
    assert done.returncode == 1
    assert "is already running (n1, n2, n3)" in done.stderr
    assert kvbus(cluster, "cluster", "start", "n1").stdout == "n1 is already running\n"


def test_data_survives_cluster_down_and_up(tmp_path: Path) -> None:
    with local_cluster(
        tmp_path / "once again", nodes=2, settings='[keyspaces.latest]\nconflicts = "newest"\n'
    ) as running:
        as_json(running, "put", "kept", "x", "--w", "2")
        # In a last-write-wins keyspace, every write ignores its context.
        assert kvbus(running, "delete", "gone", "--ctx", "", "--ks", "latest").stdout.startswith("deleted gone ")
        assert kvbus(running, "delete", "kept", "--ctx", "").stdout.startswith("deleted nothing ")
        assert kvbus(running, "cluster", "down").stdout == "stopped n1, n2\n"
        assert [node["pid"] for node in as_json(running, "cluster", "status")["nodes"]] == [None, None]
        for command in ("get", "kept"), ("top",):
            done = kvbus(running, *command)
            assert done.returncode == 1
            assert f"start them: kvbus cluster up --dir '{running.folder}'" in done.stderr
        assert kvbus(running, "cluster", "up").returncode == 0
        assert as_json(running, "get", "kept", "--r", "2")["values"] == ["x"]


def test_process_with_a_reused_pid_is_not_stopped(tmp_path: Path) -> None:
    bystander = subprocess.Popen(["sleep", "60"])
    try:
        with local_cluster(tmp_path / "stale", nodes=1) as running:
            place = running.folder / "cluster.json"
            nodes: Json = json.loads(place.read_text())
            own = nodes["nodes"][0]["pid"]
            nodes["nodes"][0]["pid"] = bystander.pid
            place.write_text(json.dumps(nodes))
            assert kvbus(running, "cluster", "down").stdout == "no node was running\n"
            nodes["nodes"][0]["pid"] = own
            place.write_text(json.dumps(nodes))
        assert bystander.poll() is None
    finally:
        bystander.kill()
        bystander.wait()


def test_version_flag_prints_the_version() -> None:
    assert run_kvbus("--version").stdout.startswith("kvbus 0.")
