"""The Kubernetes provider, using the official client against a fake API server on loopback."""

from collections.abc import Iterator

import pytest

from kvbus.autoscale.providers.kubernetes import KubernetesError, KubernetesProvider
from kvbus.autoscale.view import Member, View
from tests.fake_kubernetes import CONFIG_MAP, FakeKubernetes
from tests.kubernetes_packages import need_kubernetes
from tests.live.threads import serving
from tests.unit.autoscale.fake_cluster import seen


def provider(server: FakeKubernetes, name: str = "kvbus") -> KubernetesProvider:
    client = need_kubernetes()
    settings = client.Configuration()
    settings.host = f"http://127.0.0.1:{server.server_port}"
    settings.proxy = None
    settings.retries = False
    api = client.ApiClient(settings)
    return KubernetesProvider(name, "data", client.AppsV1Api(api), client.CoreV1Api(api))


@pytest.fixture
def server() -> Iterator[FakeKubernetes]:
    with serving(FakeKubernetes(replicas=4)) as found:
        yield found


def test_adding_a_pod_is_idempotent(server: FakeKubernetes) -> None:
    pods, view = provider(server), seen()
    assert pods.new_name(view) == "kvbus-4"
    pods.add("kvbus-4", view)
    pods.add("kvbus-4", view)
    assert server.replicas == 5
    assert (pods.starting(view), pods.left(view)) == (["kvbus-4"], [])
    assert pods.starting(seen(count=5)) == []


def test_last_pod_is_removed_only_after_it_has_left(server: FakeKubernetes) -> None:
    pods = provider(server)
    assert pods.choose_node_to_remove(seen(), 3) == "kvbus-3"
    assert pods.left(seen()) == []
    assert pods.left(seen(2)) == [], "Kubernetes could only end the last one"
    assert pods.left(seen(3)) == ["kvbus-3"]
    pods.remove("kvbus-3", seen(3))
    pods.remove("kvbus-3", seen(3))
    assert server.replicas == 3


def test_reused_pod_name_is_not_confused_with_the_former_member(server: FakeKubernetes) -> None:
    view = seen(3)
    provider(server).remove("kvbus-3", view)
    provider(server).add("kvbus-3", view)
    after_a_restart = provider(server)
    assert (after_a_restart.starting(view), after_a_restart.left(view)) == (["kvbus-3"], [])
    joined = View(members=(*view.members, Member(name="kvbus-3")))
    assert (after_a_restart.starting(joined), after_a_restart.left(joined)) == ([], [])
    left = View(members=(*view.members, Member(name="kvbus-3", is_gone=True)))
    assert (after_a_restart.starting(left), after_a_restart.left(left)) == ([], ["kvbus-3"])


def test_concurrent_change_to_the_statefulset_is_not_overwritten(server: FakeKubernetes) -> None:
    pods = provider(server)
    found = pods._read()
    server.apply([{"op": "add", "path": "/spec/replicas", "value": 7}])
    with pytest.raises(KubernetesError, match="StatefulSet kvbus in data: "):
        pods._set(found, 5, {})
    assert server.replicas == 7


def test_missing_statefulset_is_named_in_the_error(server: FakeKubernetes) -> None:
    with pytest.raises(KubernetesError, match=r"StatefulSet other in data: Not Found$"):
        provider(server, "other").new_name(seen())


def test_missing_config_map_names_the_manifest(server: FakeKubernetes) -> None:
    del server.found[CONFIG_MAP]
    with pytest.raises(KubernetesError, match=r"Not Found; apply kubernetes/autoscale\.yaml"):
        provider(server).new_name(seen())


def test_members_that_were_scaled_away_get_their_pods_back(server: FakeKubernetes) -> None:
    pods, view = provider(server), seen(6, count=7)
    assert pods.starting(view) == ["kvbus-4", "kvbus-5"]
    pods.add("kvbus-5", view)
    pods.add("kvbus-4", view)
    assert (server.replicas, pods.starting(view)) == (6, [])
    assert pods.left(seen(5, 6, count=7)) == ["kvbus-5"]


def test_members_outside_the_statefulset_get_no_pod(server: FakeKubernetes) -> None:
    others = (Member(name=name) for name in ("db-9", "kvbus-east-9", "kvbus-09", "9"))
    assert provider(server).starting(View(members=(*seen().members, *others))) == []


def test_a_statefulset_that_was_scaled_to_zero_stays_stopped(server: FakeKubernetes) -> None:
    server.apply([{"op": "add", "path": "/spec/replicas", "value": 0}])
    assert provider(server).starting(seen()) == []
