"""The decisions of ``kubernetes/apply.sh``. A shell script replaces kubectl."""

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
KUBECTL_IN_NEW_NAMESPACE = """#!/bin/sh
case $* in
  "get configmap kvbus-adopt"*) echo "$ADOPT" ;;
  "get persistentvolumeclaim"*) printf 'persistentvolumeclaim/%s\\n' $CLAIMS ;;
  "apply --filename -"*) cat >applied ;;
  apply*) cat "$3" >applied ;;
esac
"""


def run_script(folder, kubectl, **variables):
    (folder / "kubectl").write_text(kubectl, "utf-8")
    (folder / "kubectl").chmod(0o755)
    environment = {"PATH": f"{folder}:{os.environ['PATH']}", **variables}
    return run_program(CHECKOUT / "kubernetes" / "apply.sh", cwd=folder, env=environment)


@pytest.mark.parametrize(
    ("adopt", "volumes", "pods"), [("configmap/kvbus-adopt", 12, 12), ("configmap/kvbus-adopt", 2, 3), ("", 12, 3)]
)
def test_adopted_copy_gets_a_pod_for_each_volume(tmp_path, adopt, volumes, pods):
    claims = " ".join(["data-other-20", *sorted(f"data-kvbus-{number}" for number in range(volumes))])
    assert run_script(tmp_path, KUBECTL_IN_NEW_NAMESPACE, ADOPT=adopt, CLAIMS=claims).returncode == 0
    manifest = (CHECKOUT / "kubernetes" / "kvbus.yaml").read_text("utf-8")
    assert (tmp_path / "applied").read_text("utf-8") == manifest.replace("  replicas: 3\n", f"  replicas: {pods}\n")


@pytest.mark.parametrize(("read_only", "status", "replaced"), [("0.0", 0, 3), ("1.0", 1, 1)])
def test_update_continues_only_past_writable_pods(tmp_path, read_only, status, replaced):
    done = run_script(tmp_path, KUBECTL, READ_ONLY=read_only)
    assert (done.returncode, len(list(tmp_path.glob("kvbus-*")))) == (status, replaced)
    assert ("is read-only" in done.stderr) == bool(status)
