"""Run the commands of the guides to deploying and upgrading verbatim against machines simulated by network namespaces.

``tests/live/machines`` provides fakes for ssh, systemd and a package index.
"""

import json
import re
import sys
from pathlib import Path

import pytest

from tests.live.command_server import environment
from tests.live.private_mounts import need_lab
from tests.monitoring import need_promtool
from tests.programs import output_of
from tests.tidy.tree import CHECKOUT

MACHINES = CHECKOUT / "tests/live/machines"
_CANNOT_START = """
ssh a 'mv /etc/kvbus/cluster.key /etc/away'
if restart a; then exit 1; fi
ssh a 'mv /etc/away /etc/kvbus/cluster.key'
restart a
"""
# The fake pip refuses the wheel of this package, as the real one refuses a wheel for a newer Python.
_CANNOT_INSTALL = """
(package=newer-package; {upgrade}) || true
for node in a b c; do ssh $node test -x /opt/kvbus/bin/kvbus; writable $node; done
mv prod/kvbus-2.whl prod/kvbus-1.whl
"""
# A node's incarnation grows with each start and is at least the number of 15 s periods since 2025. A replacement with a
# lower incarnation is refused, because both machines might issue the same version numbers. The page restarts c more
# often than every 15 s, so the script waits for the clock to catch up.
_LOST = """
ssh c 'kill -9 $(cat /etc/kvbus.pid)'
last=$(ssh c 'grep -o "incarnation\\": [0-9]*" /etc/kvbus.log' | tail -n 1 | grep -o '[0-9]*$')
until [ $((($(date +%s) - 1735689600) / 15)) -gt "$last" ]; do sleep 1; done
name c 10.0.0.4
"""
_SEEN = r"""
kvbus get cart --raw; echo
for address in 10.0.0.1 10.0.0.2 10.0.0.4; do
  ssh $address 'grep -c "\"event\": \"serving\"" /etc/kvbus.log; grep -c 512MiB /etc/kvbus/kvbus.toml'
done
kvbus status -o json
"""


def commands(section: str) -> str:
    """Return the console commands of a section, without the prompts."""
    blocks = re.findall(r"```console\n(.*?)```", section, re.DOTALL)
    return re.sub(r"^\$ ", "", "".join(blocks), flags=re.MULTILINE)


@pytest.mark.long
@pytest.mark.timeout(300)
def test_documented_commands_install_upgrade_and_replace_machines(tmp_path: Path) -> None:
    need_promtool()
    need_lab()
    page = (CHECKOUT / "docs/operations/deploying.md").read_text(encoding="utf-8")
    before, after = page.split("## Replacing a machine\n")
    upgrade = commands((CHECKOUT / "docs/operations/upgrading.md").read_text(encoding="utf-8"))
    failures = _CANNOT_START + _CANNOT_INSTALL.format(upgrade=upgrade) + _LOST
    # An operator's machine may have an Internet proxy configured.
    start = "set -euxo pipefail\nexport http_proxy=http://127.0.0.1:9\npackage=kvbus-package\n"
    script = f"{start}{commands(before)}{upgrade}{failures}{commands(after)}{_SEEN}"
    (tmp_path / "page.sh").write_text(script, encoding="utf-8")
    (tmp_path / "stage").mkdir()
    enter = ["unshare", "--net", "--mount", "--pid", "--fork", "--kill-child", "--mount-proc"]
    output = output_of(
        *enter,
        str(MACHINES / "stage.sh"),
        str(tmp_path / "stage"),
        str(tmp_path / "page.sh"),
        sys.executable,
        cwd=tmp_path,
        env=environment(),
    )
    assert '"10.0.0.4:7403"' in (tmp_path / "prod" / "monitoring" / "targets.yml").read_text(encoding="utf-8")
    _, counts, seen = output.partition("beer\n5\n1\n4\n1\n1\n1\n")
    assert counts, output
    assert [(node["name"], node["status"]) for node in json.loads(seen)["nodes"]] == [
        ("a", "up"), ("b", "up"), ("c", "up"),
    ], output  # fmt: skip
