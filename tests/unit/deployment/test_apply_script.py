"""``kubernetes/apply.sh`` stops at a pod that has become read-only. A shell script replaces kubectl."""

import os

import pytest

from tests.programs import run_program
from tests.tidy.tree import CHECKOUT

KUBECTL = """#!/bin/sh
case $* in
  *proxy/metrics*) echo "kvbus_read_only $READ_ONLY" ;;
  "delete --raw"*) touch "${3##*/}" ;;
  *ignore-not-found*) echo 3 ;;
  "get statefulset"*) echo 'default|1|1|1|OnDelete|3|new|' ;;
  "get pods"*)
    for pod in kvbus-0 kvbus-1 kvbus-2; do
      echo "$pod|uid-$pod|$(test -e $pod && echo new || echo old)||True|Running|"
    done
    ;;
  apply*) cat >/dev/null ;;
esac
"""


@pytest.mark.parametrize(("read_only", "status", "replaced"), [("0.0", 0, 3), ("1.0", 1, 1)])
def test_update_continues_only_past_writable_pods(tmp_path, read_only, status, replaced):
    (tmp_path / "kubectl").write_text(KUBECTL, "utf-8")
    (tmp_path / "kubectl").chmod(0o755)
    environment = {"PATH": f"{tmp_path}:{os.environ['PATH']}", "READ_ONLY": read_only}
    done = run_program(CHECKOUT / "kubernetes" / "apply.sh", cwd=tmp_path, env=environment)
    assert (done.returncode, len(list(tmp_path.glob("kvbus-*")))) == (status, replaced)
    assert ("is read-only" in done.stderr) == bool(status)
