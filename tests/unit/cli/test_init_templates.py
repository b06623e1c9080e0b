"""``kvbus init`` writes the files for Prometheus, Grafana and Kubernetes. ``.ci/wheel`` repeats these tests."""

import os
import subprocess
from shutil import rmtree

import pytest
from ruamel.yaml import YAML

from kvbus.local.folder import ClusterFolder, planned_node
from tests.unit.cli.invocation import THREE, files, init, run


def targets(folder, name="monitoring"):
    (group,) = YAML(typ="safe").load(folder / name / "targets.yml")
    return group["targets"]


def test_a_new_cluster_gets_complete_monitoring_files(tmp_path):
    init(tmp_path, "n1=10.0.0.1,n2=db2,n3=fd00::3")
    monitoring = tmp_path / "monitoring"
    assert targets(tmp_path) == ["10.0.0.1:7403", "db2:7403", "[fd00::3]:7403"]
    config = YAML(typ="safe").load(monitoring / "prometheus.yml")
    assert config["scrape_configs"][0]["file_sd_configs"] == [{"files": ["targets.yml"]}]
    assert [path.name for pattern in config["rule_files"] for path in monitoring.glob(pattern)] == ["kvbus.yml"]
    written = {path.relative_to(monitoring).as_posix() for path in files(monitoring)}
    assert {"dashboards/overview.json", "provisioning/datasources/kvbus.yaml"} < written


def test_every_node_of_a_machine_is_a_target(tmp_path):
    init(tmp_path, "a=db1", "--nodes-per-machine", "2")
    assert targets(tmp_path) == ["db1:7403", "db1:7413"]


def test_replacing_a_machine_changes_only_the_targets(tmp_path):
    init(tmp_path, THREE)
    (tmp_path / "monitoring" / "prometheus.yml").write_text("edited")
    rmtree(tmp_path / "n3")
    init(tmp_path, "n3=db9")
    assert targets(tmp_path) == ["10.0.0.1:7403", "10.0.0.2:7403", "db9:7403"]
    assert (tmp_path / "monitoring" / "prometheus.yml").read_text() == "edited"


def test_removed_machine_is_dropped_from_the_targets(tmp_path):
    init(tmp_path, THREE)
    rmtree(tmp_path / "n3")
    assert run(tmp_path, "--targets").exit_code == 0
    assert targets(tmp_path) == ["10.0.0.1:7403", "10.0.0.2:7403"]
    (tmp_path / "monitoring" / "targets.yml").write_text("- targets: [mine]")
    assert run(tmp_path, "--targets").exit_code != 0
    assert targets(tmp_path) == ["mine"]


def test_targets_that_the_user_wrote_are_kept(tmp_path):
    init(tmp_path, THREE)
    (tmp_path / "monitoring" / "targets.yml").write_text("- targets: [mine]")
    assert "monitoring was left unchanged" in init(tmp_path, "n4=db4")
    assert targets(tmp_path) == ["mine"]


def test_a_machine_may_be_called_monitoring(tmp_path):
    assert "monitoring-files has the files for Prometheus" in init(tmp_path, "monitoring=10.0.0.1")
    before = files(tmp_path / "monitoring")
    init(tmp_path, "n2=10.0.0.2")
    assert files(tmp_path / "monitoring") == before
    assert targets(tmp_path, "monitoring-files") == ["10.0.0.1:7403", "10.0.0.2:7403"]


def test_the_monitoring_files_move_when_a_machine_called_monitoring_is_added(tmp_path):
    init(tmp_path, "n1=db1")
    (tmp_path / "monitoring" / "prometheus.yml").write_text("edited")
    assert "The monitoring files have moved" in init(tmp_path, "monitoring=db2")
    assert sorted(os.listdir(tmp_path / "monitoring")) == sorted(os.listdir(tmp_path / "n1"))
    assert "already exists" in init(tmp_path, "monitoring=db3")
    rmtree(tmp_path / "monitoring")
    init(tmp_path, "monitoring=db3")
    assert targets(tmp_path, "monitoring-files") == ["db1:7403", "db3:7403"]
    assert (tmp_path / "monitoring-files" / "prometheus.yml").read_text() == "edited"


def test_a_new_cluster_gets_the_backup_templates_of_the_package(tmp_path):
    assert run(tmp_path, "--kubernetes", "--backup-to", "/backups").exit_code == 0
    assert "kvbus-backup.timer" in init(tmp_path, THREE, "--backup-to", "/backups")


def test_monitoring_files_are_added_to_an_existing_directory_but_never_overwritten(tmp_path):
    init(tmp_path, THREE)
    assert "monitoring already exists; move it" in run(tmp_path, "--monitoring").output
    rmtree(tmp_path / "monitoring")
    assert run(tmp_path, "--monitoring").exit_code == 0
    assert targets(tmp_path) == ["10.0.0.1:7403", "10.0.0.2:7403", "10.0.0.3:7403"]


def test_the_nodes_of_a_local_cluster_are_the_targets(tmp_path):
    ClusterFolder(tmp_path).write([planned_node(tmp_path, number, 9000) for number in range(2)])
    assert run(tmp_path, "--monitoring").exit_code == 0
    assert targets(tmp_path) == ["127.0.0.1:9003", "127.0.0.1:9013"]


def test_without_nodes_the_targets_are_the_default_local_cluster(tmp_path):
    assert run(tmp_path / "new", "--monitoring").exit_code == 0
    assert targets(tmp_path / "new") == ["127.0.0.1:7403", "127.0.0.1:7413", "127.0.0.1:7423"]


def test_all_manifests_run_the_chosen_image(tmp_path):
    assert run(tmp_path, "--kubernetes", "--image", "registry.test:5000/kvbus:1").exit_code == 0
    folder = tmp_path / "kubernetes"
    documents = [each for path in folder.glob("*.yaml") for each in YAML(typ="safe").load_all(path)]
    pods = [each["spec"]["template"]["spec"] for each in documents if each["kind"] in ("Deployment", "StatefulSet")]
    assert len(pods) >= 2
    assert {container["image"] for pod in pods for container in pod["containers"]} == {"registry.test:5000/kvbus:1"}
    assert os.access(folder / "apply.sh", os.X_OK)
    subprocess.run(["sh", "-n", folder / "apply.sh"], check=True)
    assert (folder / "Dockerfile").is_file()


@pytest.mark.parametrize(
    ("options", "status", "message"),
    [
        ([], 2, "unless you pass --kubernetes or --monitoring"),
        (["--kubernetes", "--members", THREE], 2, "cannot be combined with --members"),
        (["--kubernetes", "--insecure"], 2, "require --members"),
        (["--members", THREE, "--image", "kvbus"], 2, "requires --kubernetes"),
        (["--kubernetes", "--monitoring", "--image", 'a" b'], 1, "write REGISTRY/kvbus:TAG"),
    ],
)
def test_wrong_options_write_nothing(tmp_path, options, status, message):
    done = run(tmp_path / "new", *options)
    assert (done.exit_code, message in done.output) == (status, True), done.output
    assert list(tmp_path.iterdir()) == []
