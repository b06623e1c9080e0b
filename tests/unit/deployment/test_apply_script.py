"""The decisions of ``kubernetes/apply.sh``. A shell script replaces kubectl."""

import os

import pytest

from tests.programs import run_program
from tests.tidy.tree import CHECKOUT

KUBECTL = """#!/bin/sh
case $* in
  *proxy/metrics*) echo "kvbus_read_only $READ_ONLY" ;;
  "delete --raw"*) touch "${3##*/}" ;;
  "get secret"*) echo "${SECRET-secret/kvbus-keys}" ;;
  *kvbus-new-cluster}*) echo "${IS_NEW-}" ;;
  exec*) echo "$2" >>founders ;;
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
  "get secret"* | "get pod "*) echo found ;;
  *kvbus-new-cluster=true*) echo true >annotation ;;
  *kvbus-new-cluster}*) cat annotation ;;
  *kvbus-new-cluster-*) rm annotation ;;
  exec*) echo "$2" >>founders ;;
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


def founders(folder):
    return (folder / "founders").read_text("utf-8").split() if (folder / "founders").exists() else []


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


@pytest.mark.parametrize(
    ("claims", "is_new"), [("data-other-0", True), ("data-kvbus-0", False), ("data-kvbus-3", False)]
)
def test_cluster_is_founded_only_in_a_namespace_without_volumes(tmp_path, claims, is_new):
    assert run_script(tmp_path, KUBECTL_IN_NEW_NAMESPACE, CLAIMS=claims).returncode == 0
    assert founders(tmp_path) == ["kvbus-0", "kvbus-1", "kvbus-2"] * is_new
    assert not (tmp_path / "annotation").exists()


@pytest.mark.parametrize("annotation", ["", "true"])
def test_update_founds_a_cluster_only_after_an_interrupted_installation(tmp_path, annotation):
    assert run_script(tmp_path, KUBECTL, IS_NEW=annotation).returncode == 0
    assert len(founders(tmp_path)) == (3 if annotation else 0)


def test_no_pod_is_stopped_while_the_secret_is_missing(tmp_path):
    done = run_script(tmp_path, KUBECTL, SECRET="")
    assert (done.returncode, list(tmp_path.glob("kvbus-*"))) == (1, [])
    assert "the Secret kvbus-keys is missing" in done.stderr
