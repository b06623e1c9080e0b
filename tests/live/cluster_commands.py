"""Running a command against a real cluster."""

import json
import subprocess
from typing import Any

from tests.live.local_cluster import LocalCluster, run_kvbus


def run_on(cluster: LocalCluster, *arguments: object, code: int = 0) -> subprocess.CompletedProcess[str]:
    """Run a command against the cluster, and assert its exit code."""
    done = run_kvbus(*map(str, arguments), "--dir", str(cluster.folder))
    assert done.returncode == code, done.stdout + done.stderr
    return done


def kvbus(cluster: LocalCluster, *arguments: object, code: int = 0) -> str:
    """Run a command and return its standard output and standard error."""
    done = run_on(cluster, *arguments, code=code)
    return done.stdout + done.stderr


def as_json(cluster: LocalCluster, *arguments: object, code: int = 0) -> Any:
    """Run a command with ``-o json`` and return the parsed output. The command must write nothing to standard error."""
    done = run_on(cluster, *arguments, "-o", "json", code=code)
    assert done.stderr == ""
    return json.loads(done.stdout)
