"""The manifests in kubernetes/ and the Kubernetes provider, against a real control plane.

``first_manifests`` holds the manifests as they were first released, for the tests of upgrades.
"""

from __future__ import annotations

import json
from itertools import count

import pytest

from tests.live.kubernetes_api import control_plane, wait_until

pytestmark = pytest.mark.slow

CURRENT, FIRST = "kubernetes", "tests/live/first_manifests"
_numbers = count()


class Namespace:
    def __init__(self, plane):
        self.plane = plane
        self.name = f"data-{next(_numbers)}"
        self.kubectl("create", "namespace", self.name)

    def kubectl(self, *arguments, check=True):
        return self.plane.run("kubectl", "--namespace", self.name, *arguments, check=check)

    def apply(self, folder):
        return self.kubectl("apply", "--filename", f"{folder}/kvbus.yaml", "--filename", f"{folder}/autoscale.yaml")

    def get(self, *what):
        return json.loads(self.kubectl("get", *what, "--output", "json").stdout)

    @property
    def replicas(self):
        return self.get("statefulset", "kvbus")["spec"]["replicas"]

    def scale(self, replicas):
        self.kubectl("scale", "statefulset", "kvbus", f"--replicas={replicas}")
        self.wait_for_pods(replicas)

    def wait_for_pods(self, number):
        wait_until(lambda: len(self.get("pods")["items"]) == number, f"there are {number} pods")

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


def test_the_apply_script_creates_three_pods(namespace):
    namespace.plane.run("kubernetes/apply.sh", "--namespace", namespace.name)
    assert namespace.replicas == 3


@pytest.mark.parametrize("upgraded", [False, True])
def test_the_pods_pass_pod_security_restricted_and_use_a_local_image(namespace, upgraded):
    if upgraded:
        namespace.apply(FIRST)
    namespace.kubectl("label", "namespace", namespace.name, "pod-security.kubernetes.io/warn=restricted")
    assert "PodSecurity" not in namespace.apply(CURRENT).stderr
    pods = [item["spec"]["template"]["spec"] for item in namespace.get("statefulsets,deployments")["items"]]
    assert [each["imagePullPolicy"] for pod in pods for each in pod["containers"]] == ["IfNotPresent"] * 2
