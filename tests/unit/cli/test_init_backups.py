"""``kvbus init --backup-to`` writes a systemd timer or a Kubernetes CronJob, and the follower beside it."""

import os
import shlex
import subprocess
from functools import partial
from shutil import rmtree, which

import pytest
from ruamel.yaml import YAML

from tests.kubernetes_packages import VERSIONS, validator
from tests.programs import run_program
from tests.unit.cli.invocation import THREE, files, init, run

BUCKET, ODD_PATH = "s3://backups/kv", "/mnt/50% of $(HOME) ${USER}/é"


def settings(machine, name, unit="kvbus-backup.service"):
    lines = (machine / unit).read_text(encoding="utf-8").splitlines()
    return [line.removeprefix(f"{name}=") for line in lines if line.startswith(f"{name}=")]


def scheduled(folder):
    return [path.parent.name for path in folder.glob("*/kvbus-backup.timer")]


def test_the_first_machine_backs_up_a_secured_cluster_to_s3(tmp_path):
    output = init(tmp_path, "z=db1,a=db2", "--backup-to", BUCKET)
    home = tmp_path / "z"
    assert scheduled(tmp_path) == ["z"]
    assert shlex.split(*settings(home, "ExecStart")) == ["/opt/kvbus/bin/kvbus", "backup", BUCKET, "--keep", "7"]
    assert settings(home, "Environment") == ["KVBUS_CONNECT=db1:7400,db2:7400", "KVBUS_KEY=/etc/kvbus/backup.key"]
    assert (home / "backup.key").samefile(tmp_path / "keys" / "admin.key")
    assert settings(home, "EnvironmentFile") == ["/etc/kvbus/backup.env"]
    assert (home / "backup.env").stat().st_mode & 0o777 == 0o600
    assert "systemctl enable --now /etc/kvbus/kvbus-backup.timer\n" in output


def test_an_insecure_cluster_backs_up_to_a_directory_without_credentials(tmp_path):
    init(tmp_path, "a=db1", "--insecure", "--nodes-per-machine", "2", "--backup-to", ODD_PATH)
    home = tmp_path / "a"
    assert settings(home, "Environment") == ["KVBUS_CONNECT=db1:7400,db1:7410"]
    assert shlex.split(*settings(home, "ExecStart"))[2] == "/mnt/50%% of $$(HOME) $${USER}/é"
    assert (
        settings(home, "ReadWritePaths") == settings(home, "RequiresMountsFor") == ['"/mnt/50%% of $(HOME) ${USER}/é"']
    )
    assert list(home.glob("backup.*")) == []


@pytest.mark.parametrize("location", [BUCKET, "/backups"])
def test_the_follower_shares_the_settings_of_the_nightly_job_and_always_restarts(tmp_path, location):
    output = init(tmp_path, THREE, "--backup-to", location)
    home = tmp_path / "n1"
    follower = partial(settings, home, unit="kvbus-archive.service")
    assert shlex.split(*follower("ExecStart")) == ["/opt/kvbus/bin/kvbus", "backup", location, "--follow"]
    for name in ("User", "Environment", "EnvironmentFile", "ReadWritePaths", "RequiresMountsFor"):
        assert follower(name) == settings(home, name)
    assert (follower("Restart"), follower("StartLimitIntervalSec")) == (["always"], ["0"])
    assert "systemctl enable --now /etc/kvbus/kvbus-archive.service\n" in output


def test_an_existing_cluster_gets_only_one_schedule(tmp_path):
    init(tmp_path, THREE)
    before = files(tmp_path)
    assert run(tmp_path, "--backup-to", BUCKET).exit_code == 0
    after = files(tmp_path)
    assert before.items() < after.items()
    assert "already schedules backups" in run(tmp_path, "--backup-to", "/backups").output
    assert "already schedules backups" in init(tmp_path, "n4=db4", "--backup-to", BUCKET)
    assert (files(tmp_path), scheduled(tmp_path)) == (after, ["n1"])


@pytest.mark.parametrize(
    ("commands", "cluster"),
    [
        ([("--members", THREE, "--backup-to", BUCKET)], "prod"),
        ([("--members", THREE), ("--backup-to", BUCKET)], "prod"),
        ([("--kubernetes", "--monitoring", "--backup-to", BUCKET)], "kvbus"),
        ([("--kubernetes", "--backup-to", BUCKET), ("--monitoring",)], "kvbus"),
        ([("--members", THREE)], None),
        ([("--kubernetes", "--monitoring")], None),
    ],
)
def test_prometheus_expects_backups_only_of_a_cluster_that_schedules_them(tmp_path, commands, cluster):
    for arguments in commands:
        assert run(tmp_path / "prod", *arguments).exit_code == 0
    files = (tmp_path / "prod" / "monitoring" / "rules").glob("*.yml")
    rules = [rule for path in files for group in YAML(typ="safe").load(path)["groups"] for rule in group["rules"]]
    expected = [rule["labels"]["cluster"] for rule in rules if rule.get("record") == "cluster:kvbus_backups:scheduled"]
    assert expected == ([] if cluster is None else [cluster])


def test_a_replacement_machine_can_take_over_the_schedule(tmp_path):
    init(tmp_path, THREE, "--backup-to", BUCKET)
    rmtree(tmp_path / "n1")
    init(tmp_path, "n1=db9", "--backup-to", BUCKET)
    assert settings(tmp_path / "n1", "Environment")[0] == "KVBUS_CONNECT=db9:7400,10.0.0.2:7400,10.0.0.3:7400"


def test_nothing_is_written_without_admin_credentials(tmp_path):
    init(tmp_path, THREE)
    (tmp_path / "keys" / "admin.key").unlink()
    before = files(tmp_path)
    assert "needs" in run(tmp_path, "--backup-to", BUCKET).output
    assert "admin.key" in init(tmp_path, "n4=db4", "--backup-to", BUCKET)
    assert files(tmp_path) == before


@pytest.mark.parametrize("target", [["--members", THREE], ["--kubernetes"]])
@pytest.mark.parametrize(
    ("location", "message"),
    [
        ("backups", "is a relative path"),
        ("s3:/backups/kv", "mistyped URL"),
        ("s3://", "names no bucket"),
        ("/backups\nUser=root", "control character"),
        ("//var/lib/x/../kvbus/backups", "overlaps /var/lib/kvbus"),
        ("/var/lib", "overlaps /var/lib/kvbus"),
    ],
)
def test_an_unusable_location_writes_nothing(tmp_path, target, location, message):
    done = run(tmp_path / "new", *target, "--backup-to", location)
    assert (done.exit_code, message in done.output, os.listdir(tmp_path)) == (1, True, []), done.output


def test_a_schedule_needs_a_cluster(tmp_path):
    assert "has no machines" in run(tmp_path / "new", "--backup-to", BUCKET, "--monitoring").output
    assert os.listdir(tmp_path) == []


@pytest.mark.parametrize("location", [BUCKET, ODD_PATH])
def test_systemd_accepts_the_timer_and_the_services(tmp_path, location):
    if which("systemd-analyze") is None:
        pytest.skip("there is no systemd-analyze: install it (Debian: systemd)")
    init(tmp_path, "a=fd00::1", "--backup-to", location)
    *services, timer = sorted((tmp_path / "a").glob("kvbus-*"))
    for service in services:
        # systemd-analyze requires the executable to exist.
        service.write_bytes(service.read_bytes().replace(b"/opt/kvbus/bin/kvbus", b"/bin/true"))
    done = run_program("systemd-analyze", "verify", *services, timer)
    assert (done.returncode, done.stdout, done.stderr) == (0, "", "")


def cron_job(folder, location):
    """Write the manifests, and return the documents of the CronJob's file and its pod."""
    assert run(folder, "--kubernetes", "--image", "registry.test/kvbus:1", "--backup-to", location).exit_code == 0
    documents = list(YAML(typ="safe").load_all(folder / "kubernetes" / "backup.yaml"))
    return documents, documents[-1]["spec"]["jobTemplate"]["spec"]["template"]["spec"]


@pytest.mark.parametrize("location", [BUCKET, ODD_PATH])
def test_the_cron_job_matches_the_kubernetes_schemas(tmp_path, location):
    for each in cron_job(tmp_path, location)[0]:
        validator().validate(each, VERSIONS[0], strict=True)


@pytest.mark.parametrize("location", [BUCKET, ODD_PATH])
def test_the_follower_is_one_restarting_pod_like_that_of_the_cron_job(tmp_path, location):
    _, pod = cron_job(tmp_path, location)
    deployment = YAML(typ="safe").load(tmp_path / "kubernetes" / "archive.yaml")
    validator().validate(deployment, VERSIONS[0], strict=True)
    pod["restartPolicy"], pod["containers"][0]["args"][-1] = "Always", "--follow"
    assert (deployment["spec"]["replicas"], deployment["spec"]["template"]["spec"]) == (1, pod)


def test_the_cron_job_runs_a_backup_with_the_variables_of_its_secret(tmp_path):
    (container,) = cron_job(tmp_path, BUCKET)[1]["containers"]
    assert container["image"] == "registry.test/kvbus:1"
    assert container["envFrom"] == [{"secretRef": {"name": "kvbus-backup"}}]
    (tmp_path / "kvbus").symlink_to(which("echo"))
    command = [*container["command"], *container["args"]]
    output = subprocess.check_output(command, env={"PATH": f"{tmp_path}:{os.defpath}"}, text=True)
    assert output == f"backup {BUCKET} --keep=7\n"


def test_the_cron_job_mounts_a_volume_at_a_path(tmp_path):
    _, pod = cron_job(tmp_path, ODD_PATH)
    (container,) = pod["containers"]
    assert container["args"][1].replace("$$", "$") == ODD_PATH != container["args"][1]
    assert container["volumeMounts"][-1] == {"name": "backups", "mountPath": ODD_PATH}
    assert pod["volumes"][-1] == {"name": "backups", "persistentVolumeClaim": {"claimName": "kvbus-backup"}}
