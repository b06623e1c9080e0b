"""Valkey's own test suites against the gateway.

``VALKEY_SOURCE`` is the directory of a checkout of Valkey 8.0.1. ``VALKEY_OPTIONS`` has more options for ``runtest``.

The suites need ``tclsh``, and the checkout does not have to be built. Run ``pytest -s -m long`` on this file.

The test leaves out the tests that need ``DEBUG`` or replication, the two whose values exceed 1 MiB, and the script that
runs for a whole second. The suite ``scripting`` would repeat its tests with ``FCALL``, so the test removes that pass
from a copy of the suite. The options ``--tags -slow --skiptest "SETNX against expired volatile key"`` leave out three
tests that write 10,000 keys.
"""

import os
import re
import shlex
import shutil
import subprocess
from collections import Counter
from pathlib import Path

import pytest
import tomli_w

from tests.live.local_cluster import local_cluster
from tests.live.ports import free_base_port
from tests.live.redis_gateway import PATIENT, SESSIONS, need, redis_gateway

pytestmark = [pytest.mark.long, pytest.mark.timeout(1800)]

# These tests write values of several megabytes, which no setting of value_bytes allows.
OVERSIZED = ("Very big payload in GET/SET", "Very big payload random access")
# This test uses a whole second of CPU time, which exceeds the limit of a script.
TOO_SLOW = "Measures elapsed time os.clock()"
REFUSED = re.compile(r"(?:command|wrong arguments for) '([\w ]+)': (?:the kvbus|docs/)|has no Lua library (\w+)")


@pytest.fixture(scope="module")
def gateway(tmp_path_factory):
    if "VALKEY_SOURCE" not in os.environ:
        pytest.skip("set VALKEY_SOURCE to a checkout of Valkey")
    need("tclsh")
    settings = tomli_w.dumps({"keyspaces": {"default": SESSIONS}})
    with (
        local_cluster(tmp_path_factory.mktemp("valkey"), nodes=1, settings=settings) as cluster,
        redis_gateway(cluster.addresses, "--allow-flush", *PATIENT) as running,
    ):
        yield running


@pytest.fixture(scope="module")
def checkout(gateway, tmp_path_factory):
    """A copy of the tests in which the suite ``scripting`` runs each script only with EVAL, and not with FCALL too."""
    source, copy = Path(os.environ["VALKEY_SOURCE"]), tmp_path_factory.mktemp("valkey")
    shutil.copytree(source / "tests", copy / "tests")
    shutil.copy(source / "runtest", copy)
    suite = copy / "tests/unit/scripting.tcl"
    suite.write_bytes(suite.read_bytes().replace(b"foreach is_eval {0 1}", b"foreach is_eval {1}"))
    return copy


@pytest.mark.parametrize("suite", ["unit/type/incr", "unit/expire", "unit/type/string", "unit/scripting"])
def test_every_test_passes_unless_it_uses_an_unsupported_command(gateway, checkout, suite):
    command = [
        "./runtest", "--host", "127.0.0.1", "--port", str(gateway.port), "--baseport", str(free_base_port(4) + 32),
        "--singledb", "--ignore-encoding", "--ignore-digest", "--durable", "--tags", "-needs:debug -needs:repl",
        "--clients", "1", "--single", suite,
        *(word for name in (*OVERSIZED, TOO_SLOW) for word in ("--skiptest", name)),
        *shlex.split(os.environ.get("VALKEY_OPTIONS", "")),
    ]  # fmt: skip
    done = subprocess.run(command, cwd=checkout, env={**os.environ, "TERM": "dumb"}, capture_output=True, check=False)
    output = done.stdout.decode(errors="replace")
    assert "The End" in output, output + done.stderr.decode(errors="replace")
    results = re.findall(r"^\[(ok|err|skip|ignore)\]: (.*?)(?=^\[|\Z)", output.partition("The End")[0], re.M | re.S)
    failures = [text for result, text in results if result == "err"]
    refused = Counter((found[1] or found[2]).upper() for text in failures if (found := REFUSED.search(text)))
    print(f"\n{suite}: {dict(Counter(result for result, _ in results))}; unsupported commands: {dict(refused)}")
    assert [text for text in failures if not REFUSED.search(text)] == []
    assert len(failures) < sum(result == "ok" for result, _ in results)
