"""Python for Windows under Wine, against a cluster on Linux. ``.ci/windows`` installs it."""

import json
import os
import re
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from kvbus.local.temporary import TemporaryCluster
from tests.live.local_cluster import open_here
from tests.programs import run_program
from tests.tidy.tree import CHECKOUT

ROOT = Path(os.environ.get("KVBUS_TEST_WINDOWS", CHECKOUT / ".venv/windows"))
pytestmark = [
    pytest.mark.long,
    pytest.mark.timeout(600),
    pytest.mark.skipif(not ROOT.exists(), reason="run .ci/windows, which installs Python for Windows"),
]
PYTHON = "wine", str(ROOT / "python/python.exe")
PYTEST = "-m", "pytest", "-p", "no:cacheprovider", "-rA"
SEEDS = "1-5"
CLIENTS = """
import asyncio, sys, threading
from kvbus import AsyncClient, Client, ConfigError, LocalStore

address, key = sys.argv[1:]
with Client(address, key=key, deadline_ms=20_000) as client:
    client.put("cart", "beer")

async def main():
    async with AsyncClient(address, key=key, keyspace="bank", deadline_ms=20_000) as client:
        numbers = await asyncio.gather(*(client.incr("count") for _ in range(500)))
        assert sorted(numbers) == list(range(1, 501))
        async with client.lock("job", ttl_ms=10_000):
            print(type(asyncio.get_running_loop()).__name__, (await client.get("cart", keyspace="default")).value)

asyncio.run(main())
try:
    LocalStore("data")
except ConfigError as error:
    print(error)
"""
ASYNC_TEST = """
import asyncio

def test_sleep_takes_virtual_time(kvbus_cluster):
    async def main():
        async with kvbus_cluster.async_client("n1") as client:
            await client.put("cart", "beer", ttl_ms=100_000)
            await asyncio.sleep(101)
            return (await client.get("cart")).value

    assert asyncio.run(main()) is None
"""


@pytest.fixture(scope="module")
def environment():
    """The environment of Wine. Its server is started first, because it would otherwise keep a test's pipes open."""
    variables = os.environ | {"WINEPREFIX": str(ROOT / "prefix"), "WINEDEBUG": "-all"}
    variables["WINEPATH"] = f"Z:{ROOT}/python/Library/bin"
    quiet = {"env": variables, "stdout": subprocess.DEVNULL, "stderr": subprocess.DEVNULL}
    (ROOT / "prefix").mkdir(exist_ok=True)
    subprocess.run(["wineserver", "--persistent"], check=False, **quiet)
    subprocess.run(["wine", "winecfg", "/v", "win10"], check=True, **quiet)
    yield variables
    subprocess.run(["wineserver", "--kill"], check=False, **quiet)


@pytest.fixture(scope="module")
def cluster():
    with TemporaryCluster(3, {"default": {}, "bank": {"mode": "cp"}}, secure=True) as running:
        yield running


@pytest.fixture
def windows(environment, tmp_path):
    """Return a function that runs Python for Windows, checks its exit status, and returns all its output."""

    def run(*arguments, status=0):
        done = run_program(*PYTHON, *arguments, env=environment, cwd=tmp_path, input="", errors="replace")
        assert done.returncode == status, done.stdout + done.stderr
        return done.stdout if status == 0 else done.stdout + done.stderr

    return run


def cluster_options(cluster):
    return "--connect", cluster.nodes["n1"].client


@pytest.fixture
def kvbus(windows, cluster):
    return lambda *arguments: windows("-m", "kvbus", "--key", f"Z:{cluster.key}", *arguments, *cluster_options(cluster))


def test_both_clients_work_with_credentials(windows, cluster):
    printed = windows("-c", CLIENTS, cluster.nodes["n1"].client, f"Z:{cluster.key}").splitlines()
    assert printed == ["ProactorEventLoop b'beer'", "LocalStore needs Linux or macOS; on Windows, use WSL 2"]


def test_five_seeds_of_the_readme_have_the_same_outcomes_and_histories_as_on_linux(windows, tmp_path):
    blocks = re.findall(r"```python\n(.*?)```", (CHECKOUT / "README.md").read_text(encoding="utf-8"), re.DOTALL)
    (tmp_path / "test_cart.py").write_text(next(block for block in blocks if "random_faults" in block))
    arguments = *PYTEST, "--kvbus-seeds", SEEDS, "test_cart.py"
    linux = run_program(sys.executable, *arguments, cwd=tmp_path).stdout
    outcomes, history = (
        re.compile(r"^(PASSED|FAILED) (\S+)", re.MULTILINE),
        re.compile(r"^ +\d+\.\d{3} .*", re.MULTILINE),
    )
    printed = windows(*arguments, status=1)
    assert (len(outcomes.findall(linux)), {each for each, _ in outcomes.findall(linux)}) == (5, {"PASSED", "FAILED"})
    assert outcomes.findall(printed) == outcomes.findall(linux)
    assert history.findall(printed) == history.findall(linux) != []


def test_asyncio_runs_in_virtual_time(windows, tmp_path):
    (tmp_path / "test_app.py").write_text(ASYNC_TEST)
    assert "1 passed" in windows(*PYTEST, "--kvbus-mode", "sim")


def test_commands_read_and_change_a_remote_cluster(kvbus, cluster, tmp_path):
    kvbus("keyspace", "add", "shop", "--quota", "1GB")
    # The command line must not expand patterns and variables in keys and values.
    (tmp_path / "file").touch()
    kvbus("put", "*", "café 日本 %PATH%", "--ks", "shop")
    with cluster.cluster_client(keyspace="shop") as client:
        assert client.get("*").value.decode() == "café 日本 %PATH%"
    assert "café 日本" in json.dumps(json.loads(kvbus("get", "*", "--ks", "shop", "-o", "json")), ensure_ascii=False)
    assert "3 of 3 nodes up" in kvbus("status")
    for command in ("check", "top", "ring", "slowlog", "flush"):
        assert kvbus(command)


def test_dumps_and_backups_keep_every_byte(kvbus, cluster, tmp_path):
    values = {b"bytes/all": bytes(range(256)), b"bytes/lines": b"a\nb\r\nc\x1a"}
    with cluster.cluster_client() as client:
        client.put_many(values, raise_on_error=True)
        (tmp_path / "dump.jsonl").write_text("replaced")
        kvbus("dump", "--output", "dump.jsonl")
        assert b"\r" not in (tmp_path / "dump.jsonl").read_bytes()
        assert "bytes/all" in kvbus("dump")
        kvbus("keyspace", "add", "loaded")
        kvbus("load", "dump.jsonl", "--ks", "loaded")
        kvbus("backup", "backups", "--ks", "default")
        kvbus("restore", "backups", "--ks", "default", "--into", "restored")
        for keyspace in ("loaded", "restored"):
            assert {key: client.get(key, keyspace=keyspace).value for key in values} == values


def test_web_console_serves_its_page(environment, cluster):
    command = (
        *PYTHON,
        "-u",
        "-m",
        "kvbus",
        "--key",
        f"Z:{cluster.key}",
        "ui",
        "--listen",
        "127.0.0.1:0",
        *cluster_options(cluster),
    )
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
    with subprocess.Popen(command, env=environment, text=True, **pipes) as process:
        try:
            printed = ""
            while not (found := re.search(r"http://\S+", printed)):
                line = process.stdout.readline()
                assert line, printed[:2000]
                printed += line
            url = found[0]
            with open_here(url, timeout=30) as response:
                assert b"<html" in response.read()
        finally:
            process.send_signal(signal.SIGTERM)


def test_every_command_loads_or_names_wsl(windows):
    program = """
from typer.main import get_command
from kvbus import ConfigError
from kvbus.cli.main import app

commands = get_command(app)
for name in list(commands.commands):
    try:
        commands.load(name)
    except ConfigError as error:
        assert "WSL 2" in str(error)
        print(name)
"""
    refused = {"demo", "cluster", "init", "node", "gateway", "adopt", "inspect", "verify", "pause", "resume", "lab"}
    assert set(windows("-c", program).split()) == refused
