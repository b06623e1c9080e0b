"""Run the deployment guide's commands for several nodes per machine verbatim, under load.

The machines are network namespaces (see ``tests/live/machines``). The test runs this module as their client.
"""

import os
import re
import sys
from itertools import count
from pathlib import Path
from time import sleep

import pytest

from kvbus import Client
from kvbus.errors import ClientError
from tests.live.command_server import environment
from tests.live.private_mounts import need_lab
from tests.programs import output_of
from tests.tidy.tree import CHECKOUT

KEYSPACES = ("default", "bank")
SCRIPT = """
set -euxo pipefail
programs() {{ ssh $1 "mkdir -p /opt/kvbus/bin /etc/systemd/system; cp $TOOLS/kvbus.sh /opt/kvbus/bin/kvbus"; }}
{files}
await_members() {{
  echo "$2" > phase
  until kvbus check | grep "all $1 nodes" && ! kvbus ring -o json | grep '"from"' > /dev/null; do sleep 2; done
}}
{create}
export KVBUS_KEY=$PWD/prod/keys/admin.key KVBUS_CONNECT=10.0.0.1:7400,10.0.0.2:7400,10.0.0.3:7400 PHASE=$PWD/phase
until kvbus keyspace add bank --mode cp; do sleep 1; done
await_members 9 join
(cd "{checkout}" && exec "$PYTHON" -m tests.live.deployment.test_machine_changes) &
client=$!
{join}
await_members 12 join
echo failure > phase
ssh b 'kill -9 $(for pid in /etc/kvbus?.pid; do cat $pid; echo; done); rm -r /var/lib/kvbus'
sleep 5
echo force-removal > phase
{force_remove}
await_members 9 decommission
{decommission}
await_members 6 extension
{extend}
await_members 8 extension
echo end > phase
wait $client
"""


@pytest.mark.long
@pytest.mark.timeout(900)
def test_documented_commands_add_and_remove_machines_without_losing_a_write(tmp_path):
    need_lab()
    page = (CHECKOUT / "docs/operations/deploying.md").read_text(encoding="utf-8")
    section = page.partition("## Several nodes per machine\n")[2].partition("\n## ")[0]
    steps = ("create", "join", "force_remove", "decommission", "extend")
    blocks = dict(zip(steps, re.findall(r"```sh\n(.*?)```", section, re.DOTALL), strict=True))
    (files,) = re.findall(r"\$ (files\(\) \{.*?\n  \})", page, re.DOTALL)
    (tmp_path / "script.sh").write_text(SCRIPT.format(files=files, checkout=CHECKOUT, **blocks), encoding="utf-8")
    (tmp_path / "stage").mkdir()
    enter = ["unshare", "--net", "--mount", "--pid", "--fork", "--kill-child", "--mount-proc"]
    stage = [CHECKOUT / "tests/live/machines/stage.sh", tmp_path / "stage", tmp_path / "script.sh", sys.executable]
    print(output_of(*enter, *stage, cwd=tmp_path, env=environment()))


def write_until_the_end():
    phase, acknowledged, failures = Path(os.environ["PHASE"]), {keyspace: [] for keyspace in KEYSPACES}, []
    with Client(os.environ["KVBUS_CONNECT"].split(","), key=os.environ["KVBUS_KEY"], deadline_ms=30_000) as client:
        for number in count():
            if phase.read_text(encoding="utf-8") == "end\n":
                break
            keyspace, key = KEYSPACES[number % 2], b"%d" % number
            try:
                client.put(key, key, keyspace=keyspace)
                acknowledged[keyspace].append(key)
            except ClientError as error:
                failures.append((phase.read_text(encoding="utf-8").strip(), str(error)))
            sleep(0.02)
        for keyspace, keys in acknowledged.items():
            replies = client.get_many(keys, keyspace=keyspace, raise_on_error=True)
            assert [key for key, reply in zip(keys, replies, strict=True) if reply.values != [key]] == []
        owners = client.topology()["owners"]
    # The client has one call in flight when the machine fails.
    assert len(failures) <= 1, failures
    assert all(when in ("failure", "force-removal") for when, _ in failures), failures
    total, sets = sum(map(len, acknowledged.values())), len(set(map(frozenset, owners)))
    print(f"all {total} acknowledged writes were read back; {len(failures)} calls failed; {sets} replica sets")


if __name__ == "__main__":
    write_until_the_end()
