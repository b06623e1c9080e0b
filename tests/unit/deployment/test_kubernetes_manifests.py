"""The manifests in kubernetes/ match the Kubernetes schemas and contain valid node settings."""

import json
import os
import re
import sys
from importlib import import_module
from pathlib import Path
from typing import Any

import pytest

from kvbus.config.loader import load_config
from kvbus.security.new_keys import make_cluster
from tests.kubernetes_packages import VERSIONS, validator
from tests.programs import output_of, run_program
from tests.tidy.tree import CHECKOUT

pytestmark = pytest.mark.tier("nightly")


FOLDER = CHECKOUT / "kubernetes"


def documents() -> list[dict[str, Any]]:
    validator()
    yaml = import_module("yaml")
    return [each for path in sorted(FOLDER.glob("*.yaml")) for each in yaml.safe_load_all(path.read_text("utf-8"))]


def of_kind(kind: str) -> dict[str, Any]:
    return next(each for each in documents() if each["kind"] == kind)


def environment(container: dict[str, Any]) -> dict[str, str]:
    """Return a container's variables in the namespace ``data``; ``$(NAME)`` refers to an earlier variable."""
    variables: dict[str, str] = {}
    for each in container["env"]:
        if each.get("valueFrom") == {"fieldRef": {"fieldPath": "metadata.namespace"}}:
            variables[each["name"]] = "data"
        elif "configMapKeyRef" in each.get("valueFrom", {}):
            # A cluster from earlier manifests has no such ConfigMap.
            assert each["valueFrom"]["configMapKeyRef"]["optional"]
        else:
            variables[each["name"]] = re.sub(r"\$\((\w+)\)", lambda found: variables[found[1]], each["value"])
    return variables


def with_secret(variables: dict[str, str], folder: Path) -> dict[str, str]:
    """Return the variables with credentials in ``folder`` in place of the Secret's volume."""
    make_cluster(folder / "keys")
    return variables | {"KVBUS_SECURITY__KEYS": f"{folder}{variables['KVBUS_SECURITY__KEYS']}"}


def test_node_starts_without_the_secret_only_after_the_edit_for_an_open_cluster(tmp_path: Path) -> None:
    variables = environment(of_kind("StatefulSet")["spec"]["template"]["spec"]["containers"][0])
    variables |= {"KVBUS_NODE__NAME": "kvbus-0", "KVBUS_NODE__DATA_DIR": str(tmp_path)}
    assert "KVBUS_SECURITY__INSECURE" not in variables
    # The volume of a missing Secret is an empty directory.
    missing = os.environ | variables | {"KVBUS_SECURITY__KEYS": str(tmp_path)}
    done = run_program(sys.executable, "-m", "kvbus", "node", "--config", os.devnull, env=missing)
    assert (done.returncode, "cluster.key" in done.stderr) == (1, True)
    del variables["KVBUS_SECURITY__KEYS"]
    (edit,) = re.findall(r'# line with: - { name: (\w+), value: "(\w+)" }', (FOLDER / "kvbus.yaml").read_text("utf-8"))
    assert load_config(Path(os.devnull), variables | dict([edit])).insecure


def test_pods_never_share_a_machine() -> None:
    template = of_kind("StatefulSet")["spec"]["template"]
    (term,) = template["spec"]["affinity"]["podAntiAffinity"]["requiredDuringSchedulingIgnoredDuringExecution"]
    assert term["topologyKey"] == "kubernetes.io/hostname"
    assert term["labelSelector"]["matchLabels"] == template["metadata"]["labels"]


@pytest.mark.parametrize("version", VERSIONS)
def test_every_manifest_matches_the_kubernetes_schemas(version: str) -> None:
    for each in documents():
        validator().validate(each, version, strict=True)


def test_unknown_manifest_key_is_detected() -> None:
    wrong = of_kind("StatefulSet")
    wrong["spec"]["replica"] = 3
    with pytest.raises(validator().ValidationError):
        validator().validate(wrong, VERSIONS[0], strict=True)


@pytest.mark.parametrize(
    ("pod", "through", "members", "join"),
    [
        ("kvbus-0", None, 3, 0),
        ("kvbus-2", None, 3, 0),
        ("kvbus-3", None, 1, 3),
        ("kvbus-0", "kvbus-3", 1, 1),
        ("kvbus-2", "kvbus-3", 3, 0),
        ("kvbus-3", "kvbus-3", 1, 3),
    ],
)
def test_each_pod_has_valid_node_settings(pod: str, through: str | None, members: int, join: int, tmp_path) -> None:
    container = of_kind("StatefulSet")["spec"]["template"]["spec"]["containers"][0]
    variables = with_secret(environment(container), tmp_path) | ({"JOIN_THROUGH": through} if through else {})
    (script,) = container["args"]
    begin, end = script.split("exec kvbus node --config /dev/null")
    assert not end.strip()
    program = (
        "import json, os; from pathlib import Path; from kvbus.config.loader import load_config\n"
        "config = load_config(Path('/dev/null'), os.environ)\n"
        "members = config.members\n"
        "print(json.dumps([config.name, len(members), len(config.join), members[0].client, config.rejoin]))"
    )
    done = run_program(
        *container["command"],
        f'{begin}exec "$PYTHON" -c "$PROGRAM"',
        env={**os.environ, **variables, "HOSTNAME": pod, "PYTHON": sys.executable, "PROGRAM": program},
        cwd=CHECKOUT,
    )
    assert done.returncode == 0, done.stderr
    first = pod if join else "kvbus-0"
    assert json.loads(done.stdout) == [pod, members, join, f"tcp://{first}.kvbus:7400", pod == "kvbus-3"]


def test_the_autoscaler_may_only_scale_its_statefulset_and_write_its_config_map() -> None:
    assert [(rule["resources"], rule["resourceNames"], rule["verbs"]) for rule in of_kind("Role")["rules"]] == [
        (["statefulsets/scale"], [of_kind("StatefulSet")["metadata"]["name"]], ["get", "patch"]),
        (["configmaps"], [of_kind("ConfigMap")["metadata"]["name"]], ["get", "patch"]),
    ]


def test_controller_is_started_with_valid_options() -> None:
    container = of_kind("Deployment")["spec"]["template"]["spec"]["containers"][0]
    output_of(
        *container["command"],
        *container["args"],
        "--help",
        env={**os.environ, "PATH": f"{Path(sys.executable).parent}:{os.defpath}"},
    )


def test_every_port_listens_on_ipv4_and_ipv6() -> None:
    node, autoscaler = (
        of_kind(kind)["spec"]["template"]["spec"]["containers"][0] for kind in ("StatefulSet", "Deployment")
    )
    addresses = [value for name, value in environment(node).items() if name.startswith("KVBUS_LISTEN__")]
    assert addresses == ["tcp://*:7400", "tcp://*:7401", "tcp://*:7402", "*:7403"]
    assert "--http=*:7404" in autoscaler["args"]


def test_clients_are_given_names_that_resolve_in_every_namespace(tmp_path: Path) -> None:
    container = of_kind("StatefulSet")["spec"]["template"]["spec"]["containers"][0]
    config = load_config(
        Path("/dev/null"), with_secret(environment(container), tmp_path) | {"KVBUS_NODE__NAME": "kvbus-0"}
    )
    assert config.client_domain == "data.svc"
    assert of_kind("Service")["spec"]["publishNotReadyAddresses"] is True


def test_the_autoscaler_mounts_no_credentials_but_its_own() -> None:
    (volume,) = of_kind("Deployment")["spec"]["template"]["spec"]["volumes"]
    assert volume["secret"].get("items") == [{"key": "admin.key", "path": "admin.key"}]


@pytest.mark.parametrize("folder", ["kubernetes", "compose"])
def test_each_image_can_reach_s3(folder: str) -> None:
    text = (CHECKOUT / folder / "Dockerfile").read_text(encoding="utf-8")
    (extras,) = re.findall(r"(?:\.whl\)\[|^ARG EXTRAS=)([\w,]+)", text, re.MULTILINE)
    assert "s3" in extras.split(",")
