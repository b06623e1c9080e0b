"""The files that schedule backups and archive changes, for systemd or for Kubernetes, and a Prometheus rule.

Keyspaces usually get their histories after the deployment. The follower, which archives changes, is therefore always
set up beside the nightly job, and it waits until a keyspace has a history.
"""

import json
from dataclasses import dataclass
from functools import partial
from importlib.resources import files
from pathlib import Path, PurePosixPath
from posixpath import normpath
from string import Template
from textwrap import indent

from kvbus.backup.stores import is_bucket
from kvbus.cli.cluster.init.machines import CONFIG_DIR, DATA_DIR
from kvbus.cli.cluster.init.node_files import read_node_files
from kvbus.cli.cluster.init.plan import KEYS
from kvbus.cli.cluster.init.staging import check_absent, staging
from kvbus.cli.cluster.init.templates import KUBERNETES, monitoring_folder
from kvbus.config.loader import load_config
from kvbus.errors import ConfigError
from kvbus.security.key_files import FIRST_CLIENT
from kvbus.system.folders import write_durably
from kvbus.system.git_ignore import ignore_secrets
from kvbus.system.paths import exists, glob, is_dir, is_file

SERVICE_FILE, TIMER_FILE, ENVIRONMENT_FILE = "kvbus-backup.service", "kvbus-backup.timer", "backup.env"
CRON_JOB_FILE = "backup.yaml"
FOLLOWER_SERVICE_FILE, FOLLOWER_DEPLOYMENT_FILE = "kvbus-archive.service", "archive.yaml"
_POD_FILE = "backup-pod.yaml"
KEY_FILE = "backup.key"
_RULE_FILE = "backups.yml"
_KUBERNETES_CLUSTER = "kvbus"
"""The cluster's name in the Kubernetes manifests."""
_ENVIRONMENT = """\
# The endpoint and the credentials for S3. docs/reference/backups.md lists further variables.
AWS_ENDPOINT_URL=
AWS_ACCESS_KEY_ID=
AWS_SECRET_ACCESS_KEY=
"""
_RESERVED_FOLDERS = (DATA_DIR, CONFIG_DIR, "/opt/kvbus", "/keys")


@dataclass(frozen=True, slots=True)
class BackupLocation:
    """The validated value of ``--backup-to``: an ``s3://`` URL or an absolute path."""

    text: str
    is_bucket: bool


def backup_location(text: str) -> BackupLocation:
    """Parse ``--backup-to``.

    Raises:
        ConfigError: A scheduled backup cannot use the location.
    """
    if not text.isprintable() or any(each in text for each in "\"'\\"):
        raise ConfigError(f"--backup-to: {text!r} has a quote, a backslash or a control character; remove it")
    if is_bucket(text):
        return BackupLocation(text, is_bucket=True)
    if not text.startswith("/"):
        raise ConfigError(f"--backup-to: {text!r} is a relative path; name an absolute path or s3://BUCKET/PREFIX")
    path = PurePosixPath(normpath(f"/{text.lstrip('/')}"))
    for reserved in map(PurePosixPath, _RESERVED_FOLDERS):
        if path.is_relative_to(reserved) or reserved.is_relative_to(path):
            raise ConfigError(f"--backup-to: {path} overlaps {reserved}, which kvbus uses; name a separate directory")
    return BackupLocation(str(path), is_bucket=False)


def check_unscheduled(folder: Path) -> None:
    """Raise ``ConfigError`` if a machine in ``folder`` has a backup timer."""
    for timer in glob(folder, f"*/{TIMER_FILE}"):
        raise ConfigError(
            f"{timer} already schedules backups; omit --backup-to, and edit {SERVICE_FILE} and "
            f"{FOLLOWER_SERVICE_FILE} beside it to change their location"
        )


def admin_key(folder: Path) -> Path:
    """Return the credentials file that the backups use. Raise ``ConfigError`` if it is missing."""
    path = folder / KEYS / f"{FIRST_CLIENT}.key"
    if not is_file(path):
        raise ConfigError(f"--backup-to needs {path}; copy the credentials of a client with the admin role there")
    return path


def write_timer(folder: Path, machine: str | None, location: BackupLocation) -> Path:
    """Add the timer, its service and the follower to the directory of a machine, or of the first one, and return it.

    Raises:
        ConfigError: ``folder`` has no machine, or one of the files exists, or the credentials are missing.
    """
    paths = [path for path in read_node_files(folder) if machine in (None, path.parent.name)]
    if not paths:
        raise ConfigError(f"{folder} has no machines to run the backups; pass --members or --kubernetes")
    config, machine_folder = load_config(paths[0], {}), paths[0].parent
    # The machine's own node comes first, because its address stays valid when other machines are replaced.
    members = sorted(config.members, key=lambda member: member.name != config.name)
    addresses = [*(member.client for member in members), *config.join]
    settings = [f"Environment=KVBUS_CONNECT={','.join(addresses).replace('tcp://', '').replace('%', '%%')}"]
    quoted = f'"{location.text.replace("%", "%%")}"'
    with staging(machine_folder) as staged:
        if config.keys:
            (staged / KEY_FILE).symlink_to(Path("..", KEYS, admin_key(folder).name))
            settings.append(f"Environment=KVBUS_KEY={CONFIG_DIR}/{KEY_FILE}")
        if location.is_bucket:
            (staged / ENVIRONMENT_FILE).touch(mode=0o600)
            (staged / ENVIRONMENT_FILE).write_text(_ENVIRONMENT, encoding="utf-8")
            settings.append(f"EnvironmentFile={CONFIG_DIR}/{ENVIRONMENT_FILE}")
        else:
            settings.append(f"ReadWritePaths={quoted}")
        mounts = "" if location.is_bucket else f"RequiresMountsFor={quoted}\n"
        for name in (SERVICE_FILE, FOLLOWER_SERVICE_FILE):
            _render(staged / name, location=quoted.replace("$", "$$"), mounts=mounts, settings="\n".join(settings))
        _render(staged / TIMER_FILE)
        check_absent(machine_folder, [path.name for path in staged.iterdir()])
        if location.is_bucket:
            ignore_secrets(machine_folder, f"/{ENVIRONMENT_FILE}")
    return machine_folder


def write_cron_job(folder: Path, location: BackupLocation) -> None:
    """Add the CronJob and the follower's Deployment to the directory of the Kubernetes manifests."""
    quoted = json.dumps(location.text, ensure_ascii=False)
    if location.is_bucket:
        container, volume = "envFrom: [{ secretRef: { name: kvbus-backup } }]", ""
    else:
        container = f"  - {{ name: backups, mountPath: {quoted} }}"
        volume = "  - { name: backups, persistentVolumeClaim: { claimName: kvbus-backup } }"
    # Kubernetes expands $(NAME) in arguments, and reduces $$ to $.
    pod = partial(_filled, _POD_FILE, location=quoted.replace("$", "$$"), container=container, volume=volume)
    _render(folder / CRON_JOB_FILE, pod=indent(pod(option="--keep=7", restart_policy="Never"), " " * 10))
    _render(folder / FOLLOWER_DEPLOYMENT_FILE, pod=indent(pod(option="--follow", restart_policy="Always"), " " * 6))


def write_backup_rule(folder: Path) -> Path | None:
    """Add the rule by which Prometheus expects backups, and return its path.

    Return None if ``folder`` schedules no backups, has no alert rules, or has that rule already.
    """
    path = monitoring_folder(folder) / "rules" / _RULE_FILE
    if exists(path) or not is_dir(path.parent):
        return None
    if any(glob(folder, f"*/{TIMER_FILE}")) and (configs := read_node_files(folder)):
        cluster = load_config(min(configs), {}).cluster
    elif exists(folder / KUBERNETES / CRON_JOB_FILE):
        cluster = _KUBERNETES_CLUSTER
    else:
        return None
    _render(path, cluster=json.dumps(cluster, ensure_ascii=False))
    return path


def _render(path: Path, **values: str) -> None:
    write_durably(path, f"{_filled(path.name, **values)}\n".encode())


def _filled(template_name: str, **values: str) -> str:
    template = files("kvbus.cli.cluster.init").joinpath(template_name).read_text(encoding="utf-8")
    return Template(template).substitute(values).rstrip()
