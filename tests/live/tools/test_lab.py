"""``kvbus lab`` creates real network partitions between namespaces and leaves nothing behind on the host."""

import json
import os
import shutil
import signal
import subprocess
import sys
import tempfile
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from kvbus.cli.faults.lab.namespaces import check_tools, check_user
from kvbus.errors import ConfigError
from tests.live.command_server import environment
from tests.live.polling import wait_for
from tests.live.private_mounts import need_lab
from tests.live.processes import children, running_processes
from tests.programs import output_of, run_program

_GONE_SECONDS = 20.0
_TOOLS = ("ip", "mount", "nft", "nsenter", "setpriv", "unshare")

# This is a typical user's test for the lab. It heals from a node's namespace, as a program on that side would.
_SOMEBODYS_TEST = """
import json, os, subprocess, sys, time
from kvbus import Client, ClientError

def lab(*words, within=()):
    command = [*within, sys.executable, "-m", "kvbus", "lab", *words]
    return subprocess.run(command, capture_output=True, text=True)

def everybody_stores():
    try:
        return not lone.put(b"whole", b"", ctx=lone.get(b"whole").ctx, w=3, deadline_ms=500).degraded
    except ClientError:
        return False

nodes = os.environ["KVBUS_CONNECT"].split(",")
with Client(nodes[0], routing="direct") as lone, Client(nodes[1], routing="direct") as other:
    seen = {"whole": everybody_stores()}
    seen["cut"] = json.loads(lab("cut", "n1 | n2,n3", "-o", "json").stdout)["cut"]
    seen["degraded"] = [client.put(b"k", name).degraded for client, name in ((lone, b"A"), (other, b"B"))]
    seen["parted"] = everybody_stores()
    seen["wrong"] = lab("cut", "n1 | n7").stderr
    seen["heal"] = lab("heal", within=["nsenter", f"--net={os.environ['KVBUS_LAB']}/net/n1"]).stdout
    while not everybody_stores():
        time.sleep(0.05)
    seen["siblings"] = sorted(value.decode() for value in lone.get(b"k", r=3).values)
print(json.dumps(seen))
sys.exit(7)
"""


def run_lab(*words):
    """Run the command with this process's capabilities, which ``run_kvbus`` would take away."""
    return run_program(sys.executable, "-m", "kvbus", "lab", *words, env=environment(), stdin=subprocess.DEVNULL)


@pytest.fixture(scope="module")
def machine() -> None:
    """Skip the test if this machine cannot run a lab, with the command's own error message."""
    need_lab()


@dataclass(frozen=True)
class Host:
    """A snapshot of everything, except processes, that a lab could leak on the host."""

    namespaces: list[str]
    devices: list[str]
    tables: str
    mounts: list[str]
    folders: list[str]


def host() -> Host:
    named = Path("/run/netns")
    mounts = Path("/proc/self/mounts").read_text(encoding="utf-8").splitlines()
    return Host(
        namespaces=sorted(os.listdir(named)) if named.exists() else [],
        devices=sorted(os.listdir("/sys/class/net")),
        tables=output_of("nft", "list", "tables"),
        mounts=[line for line in mounts if "kvbus" in line],
        folders=[str(path) for place in ("/dev/shm", tempfile.gettempdir()) for path in Path(place).glob("kvbus-lab*")],
    )


def family(pid: int) -> list[int]:
    """Return ``pid`` and all its descendants."""
    return [pid, *(member for child in children(pid) for member in family(child))]


def wait_until_gone(pids: list[int]) -> None:
    wait_for(
        lambda: all(each.pid not in pids for each in running_processes()), f"one of {pids} runs", seconds=_GONE_SECONDS
    )


@pytest.mark.long
@pytest.mark.usefixtures("machine")
def test_lab_scenario_passes_and_leaves_nothing_behind() -> None:
    before = host()
    done = run_lab("-o", "json")
    assert done.returncode == 0, done.stdout + done.stderr
    assert host() == before
    report: dict[str, Any] = json.loads(done.stdout)
    assert report["nodes"] == ["n1", "n2", "n3"]
    answers = {(row["network"], row["tried"], row["through"]): row["answer"] for row in report["seen"]}
    parted = "n1 | n2,n3, noticed"
    assert answers["n1 | n2,n3", "put A", "n1"] == "degraded, 1 copy"
    assert answers[parted, "get", "n1"] == "degraded, 1 copy: A"
    assert answers[parted, "put X --w 2", "n1"].startswith("refused (no_quorum)")
    assert answers[parted, "put B", "n2"] == "ok"
    assert answers["healed", "get --r 3", "n1"] == "ok: A B (siblings)"
    assert answers["n1 -> n2", "UDP n1 → n2", ""] == "is lost"
    assert answers["n1 -> n2", "UDP n2 → n1", ""] == "arrives"
    assert 0.5 < report["seconds"]["cut_noticed"] < 6.0
    assert 0.0 < report["seconds"]["recovered"] < 20.0


@pytest.mark.usefixtures("machine")
def test_failed_expectation_fails_the_lab_scenario(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("KVBUS_KEYSPACES__DEFAULT__W", "1")
    done = run_lab()
    assert done.returncode == 1
    assert "check failed: put A through n1 should return degraded, but returned ok" in done.stderr
    assert "put old" in done.stdout, "what was seen until then is shown"


@pytest.mark.usefixtures("machine")
@pytest.mark.parametrize("victim", ["the command", "its unshare", "the first process inside"])
def test_nothing_is_left_when_a_process_of_the_lab_is_killed(victim: str) -> None:
    before = host()
    command = [sys.executable, "-m", "kvbus", "lab", "--run", "--"]
    leaves_a_daemon = ["sh", "-c", "setsid sleep 600 & echo up; exec sleep 600"]
    with subprocess.Popen(
        [*command, *leaves_a_daemon], env=environment(), stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True
    ) as lab:
        assert lab.stdout is not None
        assert lab.stdout.readline() == "up\n"
        pids = family(lab.pid)
        assert len(pids) == 8, "the command, unshare, the first process, three nodes, two of the user's"
        [unshare] = children(lab.pid)
        [first] = children(unshare)
        killed = {"the command": lab.pid, "its unshare": unshare, "the first process inside": first}[victim]
        os.kill(killed, signal.SIGKILL)
        _, complaint = lab.communicate(timeout=_GONE_SECONDS)
    wait_until_gone(pids)
    assert host() == before
    assert lab.returncode == (-signal.SIGKILL if killed == lab.pid else 1)
    if killed == unshare:
        assert complaint == "kvbus: the lab was killed by SIGKILL; it left nothing behind\n"


@pytest.mark.usefixtures("machine")
def test_command_in_the_lab_can_partition_and_heal(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("KVBUS_KEY", "/another/clusters.key")
    before = host()
    (tmp_path / "somebodys.py").write_text(_SOMEBODYS_TEST, encoding="utf-8")
    done = run_lab("--run", "--", sys.executable, str(tmp_path / "somebodys.py"))
    assert done.returncode == 7, done.stdout + done.stderr
    assert host() == before
    seen: dict[str, Any] = json.loads(done.stdout)
    assert "no node 'n7'; there are: n1, n2, n3" in seen.pop("wrong")
    assert seen == {
        "whole": True,
        "cut": [["n1", "n2"], ["n1", "n3"], ["n2", "n1"], ["n3", "n1"]],
        "degraded": [True, False],
        "parted": False,
        "heal": "healed\n",
        "siblings": ["A", "B"],
    }


@pytest.mark.usefixtures("machine")
@pytest.mark.parametrize("held", [True, False])
def test_lab_does_not_start_if_its_parent_command_has_died(held: bool) -> None:
    lifeline, other_end = os.pipe()
    try:
        if not held:
            os.close(other_end)
        text = (
            f"from kvbus.cli.faults.lab.namespaces import check_enclosed; check_enclosed({lifeline}); print('begins')"
        )
        done = run_program(
            "unshare", "--pid", "--fork", sys.executable, "-c", text, env=environment(), pass_fds=[lifeline]
        )
    finally:
        os.close(lifeline)
        if held:
            os.close(other_end)
    assert (done.returncode, done.stdout) == ((0, "begins\n") if held else (1, ""))


@pytest.mark.usefixtures("machine")
def test_the_inner_part_refuses_to_run_on_the_host() -> None:
    done = run_program(
        sys.executable, "-m", "kvbus.cli.faults.lab", "0", "3", "table", env=environment(), stdin=subprocess.DEVNULL
    )
    assert done.returncode == 1
    assert "run kvbus lab instead" in done.stderr


@pytest.mark.usefixtures("machine")
def test_missing_bridge_filtering_is_reported_with_the_nft_error(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "nft").write_text("#!/bin/sh\necho 'Operation not supported' >&2\nexit 1\n", encoding="utf-8")
    (tmp_path / "nft").chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")
    done = run_lab("-o", "json")
    assert done.returncode == 1
    message = json.loads(done.stdout)["error"]["message"]
    assert "CONFIG_NF_TABLES_BRIDGE" in message
    assert "Operation not supported" in message


@pytest.mark.usefixtures("machine")
def test_missing_program_is_reported_before_the_lab_starts() -> None:
    done = run_lab("--run", "--", "no-such-program", "--with", "options")
    assert done.returncode == 1
    assert "command 'no-such-program' not found" in done.stderr


@pytest.mark.parametrize("missing", _TOOLS)
def test_a_missing_tool_is_named_with_its_package(missing: str, tmp_path: Path) -> None:
    for tool in _TOOLS:
        (tmp_path / tool).symlink_to(shutil.which("true") or "")
    check_tools(str(tmp_path))
    (tmp_path / missing).unlink()
    with pytest.raises(ConfigError, match=rf"cannot find {missing} on the PATH .*apt-get install [a-z]"):
        check_tools(str(tmp_path))


def test_lab_requires_root_on_linux() -> None:
    check_user("linux", 0)
    with pytest.raises(ConfigError, match=r"run: sudo .* -m kvbus lab"):
        check_user("linux", 1000)
    with pytest.raises(ConfigError, match="needs Linux network namespaces"):
        check_user("darwin", 0)


@pytest.mark.parametrize("words", [("cut", "n1 | n2,n3"), ("heal",)])
def test_cut_and_heal_outside_a_lab_explain_how_to_run_them(
    words: tuple[str, ...], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delenv("KVBUS_LAB", raising=False)
    done = run_lab(*words)
    assert done.returncode == 1
    assert "kvbus lab --run -- COMMAND" in done.stderr
    monkeypatch.setenv("KVBUS_LAB", "/dev/shm/kvbus-lab")
    assert "which is not a lab" in run_lab(*words).stderr


def test_usage_error_exits_with_status_2() -> None:
    assert run_lab("--nodes", "2").returncode == 2
    assert run_lab("--run").returncode == 2
    assert run_lab("--nonsense").returncode == 2
