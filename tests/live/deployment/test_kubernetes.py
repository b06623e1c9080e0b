"""The manifests in kubernetes/ and the Kubernetes provider, against a real control plane.

``first_manifests`` holds the manifest as it was first released, whose volumes an upgrade must keep.
"""

import json
import shutil
import subprocess
from contextlib import ExitStack
from itertools import count
from types import SimpleNamespace

import pytest

from kvbus.autoscale.controller import Controller
from kvbus.autoscale.policy import Rules
from kvbus.autoscale.providers.kubernetes import KubernetesError, KubernetesProvider
from kvbus.autoscale.view import Member, View
from tests.kubernetes_packages import need_kubernetes
from tests.live.kubernetes_api import control_plane
from tests.live.polling import wait_for
from tests.tidy.tree import CHECKOUT
from tests.unit.autoscale.fake_cluster import seen

pytestmark = pytest.mark.slow

CURRENT, FIRST = "kubernetes", "tests/live/first_manifests"
_numbers = count()


class Namespace:
    def __init__(self, plane):
        self.plane = plane
        self.name = f"data-{next(_numbers)}"
        self.kubectl("create", "namespace", self.name)
        self.kubectl("create", "secret", "generic", "kvbus-keys")

    def kubectl(self, *arguments, check=True):
        return self.plane.run("kubectl", "--namespace", self.name, *arguments, check=check)

    def apply(self, folder):
        return self.kubectl("apply", "--filename", f"{folder}/kvbus.yaml", "--filename", f"{CURRENT}/autoscale.yaml")

    def get(self, *what):
        return json.loads(self.kubectl("get", *what, "--output", "json").stdout)

    @property
    def replicas(self):
        return self.get("statefulset", "kvbus")["spec"]["replicas"]

    def scale(self, replicas):
        self.kubectl("scale", "statefulset", "kvbus", f"--replicas={replicas}")
        self.wait_for_pods(replicas)

    def wait_for_pods(self, number):
        wait_for(lambda: len(self.get("pods")["items"]) == number, f"expected {number} pods", pause_seconds=0.2)

    def claims(self):
        """Return the ids of the volume claims that are neither being deleted nor left to the garbage collector."""
        found = [claim["metadata"] for claim in self.get("persistentvolumeclaims")["items"]]
        return [each["uid"] for each in found if not each.keys() & {"deletionTimestamp", "ownerReferences"}]


@pytest.fixture(scope="module")
def plane(tmp_path_factory):
    with control_plane(tmp_path_factory.mktemp("kubernetes")) as running:
        yield running


@pytest.fixture
def namespace(plane):
    return Namespace(plane)


@pytest.fixture
def provider(plane, namespace):
    """Return a function that makes a provider with the token of the autoscaler's service account."""
    client = need_kubernetes()
    with ExitStack() as stack:

        def make():
            settings = client.Configuration(host=plane.url)
            settings.ssl_ca_cert, settings.proxy = plane.certificate, None
            token = namespace.kubectl("create", "token", "kvbus-autoscale").stdout.strip()
            api = stack.enter_context(client.ApiClient(settings, "Authorization", f"Bearer {token}"))
            return KubernetesProvider("kvbus", namespace.name, client.AppsV1Api(api), client.CoreV1Api(api))

        yield make


@pytest.mark.parametrize("installed", [CURRENT, FIRST])
def test_kubectl_apply_keeps_the_volumes_of_a_grown_cluster(namespace, installed):
    namespace.apply(installed)
    namespace.scale(6)
    claims = namespace.claims()
    namespace.apply(CURRENT)
    namespace.wait_for_pods(3)
    assert (len(claims), namespace.claims()) == (6, claims)


def test_scaling_down_and_up_keeps_every_volume(namespace):
    namespace.apply(CURRENT)
    namespace.scale(4)
    claims = namespace.claims()
    namespace.scale(0)
    namespace.scale(4)
    assert (len(claims), namespace.claims()) == (4, claims)


@pytest.mark.parametrize("installed", [CURRENT, FIRST])
def test_the_apply_script_keeps_the_number_of_pods(namespace, installed):
    namespace.apply(installed)
    namespace.scale(6)
    claims = namespace.claims()
    namespace.plane.run("kubernetes/apply.sh", "--namespace", namespace.name)
    spec = namespace.get("statefulset", "kvbus")["spec"]
    assert (spec["replicas"], spec["persistentVolumeClaimRetentionPolicy"]["whenScaled"]) == (6, "Retain")
    assert namespace.claims() == claims


def test_the_apply_script_creates_three_pods_and_founds_the_cluster_once(namespace):
    command = [CHECKOUT / "kubernetes/apply.sh", "--namespace", namespace.name]
    with subprocess.Popen(command, env=namespace.plane.environment, stdout=subprocess.PIPE, text=True) as interrupted:
        assert any(line.startswith("waiting until kvbus-0 runs") for line in interrupted.stdout)
        interrupted.kill()
    assert namespace.replicas == 3
    assert namespace.get("configmap", "kvbus-placement")["data"] == {"copysets": "true"}
    namespace.wait_for_pods(3)
    state = {"name": "kvbus", "state": {"running": {"startedAt": "2027-01-01T00:00:00Z"}}}
    patch = json.dumps({"status": {"containerStatuses": [state]}})
    for number in range(3):
        namespace.kubectl("patch", "pod", f"kvbus-{number}", "--subresource=status", "--patch", patch)
    # There is no kubelet, so the command in the first pod fails.
    assert "touch /data/NEW_CLUSTER" in namespace.plane.run(*command, check=False).stderr
    namespace.plane.run(*command)


def test_the_apply_script_gives_no_copysets_to_existing_volumes(namespace):
    namespace.apply(FIRST)
    namespace.wait_for_pods(3)
    namespace.plane.run("kubernetes/apply.sh", "--namespace", namespace.name)
    namespace.kubectl("delete", "statefulset", "kvbus")
    namespace.plane.run("kubernetes/apply.sh", "--namespace", namespace.name)
    assert namespace.kubectl("get", "configmap", "kvbus-placement", check=False).returncode == 1


@pytest.mark.parametrize("upgraded", [False, True])
def test_the_pods_pass_pod_security_restricted_and_use_a_local_image(namespace, upgraded):
    if upgraded:
        namespace.apply(FIRST)
    namespace.kubectl("label", "namespace", namespace.name, "pod-security.kubernetes.io/warn=restricted")
    assert "PodSecurity" not in namespace.apply(CURRENT).stderr
    pods = [item["spec"]["template"]["spec"] for item in namespace.get("statefulsets,deployments")["items"]]
    assert [each["imagePullPolicy"] for pod in pods for each in pod["containers"]] == ["IfNotPresent"] * 2


def test_the_autoscaler_cannot_change_the_pod_template(namespace):
    namespace.apply(CURRENT)
    patch = json.dumps([{"op": "replace", "path": "/spec/template/spec/containers/0/image", "value": "other"}])
    account = f"--as=system:serviceaccount:{namespace.name}:kvbus-autoscale"
    done = namespace.kubectl(account, "patch", "statefulset", "kvbus", "--type=json", "--patch", patch, check=False)
    assert "Forbidden" in done.stderr


def test_the_provider_adds_and_removes_pods(namespace, provider):
    namespace.apply(CURRENT)
    after_leaving = seen(3)
    provider().add("kvbus-3", after_leaving)
    assert namespace.replicas == 4
    namespace.kubectl("apply", "--filename", f"{CURRENT}/autoscale.yaml")
    restarted = provider()
    assert (restarted.starting(after_leaving), restarted.left(after_leaving)) == (["kvbus-3"], [])
    left_again = View(members=(*after_leaving.members, Member(name="kvbus-3", is_gone=True)))
    assert restarted.left(left_again) == ["kvbus-3"]
    restarted.remove("kvbus-3", left_again)
    assert namespace.replicas == 3


def test_the_provider_does_not_overwrite_a_concurrent_change(namespace, provider):
    namespace.apply(CURRENT)
    pods = provider()
    found = pods._read()
    namespace.scale(5)
    with pytest.raises(KubernetesError):
        pods._set(found, 2, {})
    assert namespace.replicas == 5


def test_a_provider_without_rights_names_the_fix(namespace, provider):
    namespace.kubectl("create", "serviceaccount", "kvbus-autoscale")
    with pytest.raises(KubernetesError, match=r"Forbidden; apply kubernetes/autoscale\.yaml"):
        provider().new_name(seen())


def test_a_missing_statefulset_is_not_reported_as_a_missing_right(namespace, provider):
    namespace.kubectl("apply", "--filename", f"{CURRENT}/autoscale.yaml")
    with pytest.raises(KubernetesError, match="Not Found"):
        provider().new_name(seen())


def test_the_autoscaler_restores_the_members_that_kubectl_apply_has_stopped(namespace, provider):
    namespace.apply(CURRENT)
    namespace.scale(6)
    claims = namespace.claims()
    namespace.apply(CURRENT)
    namespace.wait_for_pods(3)
    view = View(members=tuple(Member(name=f"kvbus-{n}", status="up" if n < 3 else "down") for n in range(6)))
    cluster = SimpleNamespace(observe=lambda: view)
    Controller(Rules(min=3, max=6), cluster, provider(), clock=lambda: 0.0, report=print).reconcile()
    assert namespace.replicas == 6
    namespace.wait_for_pods(6)
    assert namespace.claims() == claims


class Update:
    """Three running pods, and runs of apply.sh. There is no kubelet, so the test reports the state of the pods."""

    def __init__(self, namespace, folder, stack):
        self._namespace, self._folder, self._stack = namespace, folder, stack
        namespace.apply(CURRENT)
        namespace.wait_for_pods(3)
        for number in range(3):
            self.report(number, is_ready=True)
        self._uids = self._current_uids()

    def _current_uids(self):
        pods = [pod["metadata"] for pod in self._namespace.get("pods")["items"]]
        return {int(pod["name"].removeprefix("kvbus-")): pod["uid"] for pod in pods}

    def report(self, number, *, is_ready):
        status = {"phase": "Running", "conditions": [{"type": "Ready", "status": str(is_ready)}]}
        patch = json.dumps({"status": status})
        self._namespace.kubectl("patch", "pod", f"kvbus-{number}", "--subresource=status", "--patch", patch)

    def start(self, memory, *options):
        folder = shutil.copytree(CHECKOUT / CURRENT, self._folder / memory)
        manifest = folder / "kvbus.yaml"
        manifest.write_text(manifest.read_text("utf-8").replace("memory: 1Gi", f"memory: {memory}"), "utf-8")
        command = [folder / "apply.sh", *options, "--namespace", self._namespace.name]
        script = subprocess.Popen(command, env=self._namespace.plane.environment, stdout=subprocess.PIPE, text=True)
        self._stack.enter_context(script)
        self._stack.callback(script.kill)
        return script

    def replaced_until_it_waits_for(self, script, number):
        """Return the pods that were replaced since the last call, once the script waits for the pod ``number``."""
        assert any(line.startswith("waiting") and f"kvbus-{number}" in line for line in script.stdout)
        self._namespace.wait_for_pods(3)
        before, self._uids = self._uids, self._current_uids()
        return [number for number in before if before[number] != self._uids[number]]


@pytest.fixture
def update(namespace, tmp_path):
    with ExitStack() as stack:
        yield Update(namespace, tmp_path, stack)


def test_an_update_begins_with_the_unready_pod_and_waits_for_each_pod(namespace, update):
    update.report(0, is_ready=False)
    script = update.start("2Gi")
    for number in (0, 2, 1):
        assert update.replaced_until_it_waits_for(script, number) == [number]
        update.report(number, is_ready=True)
    assert script.wait(30) == 0
    namespace.kubectl("rollout", "status", "statefulset/kvbus", "--timeout=30s")


def test_an_update_stops_nothing_while_two_running_pods_are_unready(update):
    update.report(0, is_ready=False)
    update.report(1, is_ready=False)
    assert update.replaced_until_it_waits_for(update.start("2Gi"), 0) == []


def test_a_second_update_replaces_only_the_pod_that_the_first_has_stopped(update):
    first = update.start("2Gi")
    assert update.replaced_until_it_waits_for(first, 2) == [2]
    update.report(2, is_ready=True)
    assert update.replaced_until_it_waits_for(first, 1) == [1]
    first.kill()
    assert update.replaced_until_it_waits_for(update.start("3Gi"), 1) == [1]


def test_the_apply_script_restarts_unchanged_pods_on_request(update):
    assert update.start("1024Mi").wait(30) == 0
    assert update.replaced_until_it_waits_for(update.start("1Gi", "--restart"), 2) == [2]
