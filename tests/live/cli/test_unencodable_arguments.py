"""Commands handle keys that are not UTF-8 and host names that IDNA cannot encode."""

import json
import sys

import pytest

from tests.live.local_cluster import local_cluster
from tests.programs import run_program


def kvbus(*arguments):
    command = [sys.executable, "-m", "kvbus", *arguments]
    return run_program(*command, errors="replace", timeout=60)


@pytest.mark.parametrize("host", ["a..b", "x" * 64])
def test_unencodable_host_name_is_reported_in_one_line(host):
    result = kvbus("get", "key", "--connect", f"{host}:7400", "--deadline-ms", "200")
    assert result.returncode == 1
    assert len(result.stderr.splitlines()) == 1
    assert host in result.stderr


def test_incr_prints_a_binary_key_as_base64(tmp_path):
    with local_cluster(tmp_path / "cluster", nodes=1, mode="cp") as cluster:
        result = kvbus("incr", b"\xff", "--connect", cluster.addresses[0], "-o", "json")
    assert json.loads(result.stdout) == {"key": {"b64": "/w=="}, "number": 1, "degraded": False}
