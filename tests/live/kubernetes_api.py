"""A real Kubernetes control plane on loopback: etcd, the API server and the controller manager.

There is no kubelet, so pods and volume claims are created and deleted, but no container runs.
"""

import json
import os
import secrets
import shutil
import subprocess
from contextlib import ExitStack, contextmanager

import pytest

from tests.live.polling import wait_for
from tests.live.ports import free_base_port
from tests.programs import run_program
from tests.tidy.tree import CHECKOUT

_PROGRAMS = ("etcd", "kube-apiserver", "kube-controller-manager", "kubectl", "openssl")
_CONTROLLERS = "statefulset,garbagecollector,pvc-protection,serviceaccount"


class ControlPlane:
    """Runs kubectl and other commands against the API server, as its administrator."""

    def __init__(self, folder, port):
        self.url = f"https://127.0.0.1:{port}"
        self.certificate = str(folder / "certificate")
        self.token = secrets.token_hex()
        config = {
            "apiVersion": "v1",
            "kind": "Config",
            "current-context": "test",
            "clusters": [{"name": "test", "cluster": {"server": self.url, "certificate-authority": self.certificate}}],
            "users": [{"name": "test", "user": {"token": self.token}}],
            "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test"}}],
        }
        (folder / "kubeconfig").write_text(json.dumps(config), encoding="utf-8")
        self.environment = {"PATH": os.environ["PATH"], "HOME": str(folder), "KUBECONFIG": str(folder / "kubeconfig")}

    def run(self, *command, check=True):
        done = run_program(*command, env=self.environment, cwd=CHECKOUT)
        assert not (check and done.returncode), done.stderr
        return done


@contextmanager
def control_plane(folder):
    if missing := [name for name in _PROGRAMS if not shutil.which(name)]:
        pytest.skip(f"not on PATH: {', '.join(missing)}; tests/README.md says how to install them")
    port = int(os.environ.get("KVBUS_TEST_KUBERNETES_PORT") or free_base_port(1))
    plane = ControlPlane(folder, port)
    key, client, peer = str(folder / "key"), f"http://127.0.0.1:{port + 1}", f"http://127.0.0.1:{port + 2}"
    (folder / "tokens").write_text(f"{plane.token},admin,admin,system:masters\n", encoding="utf-8")
    plane.run(
        "openssl", "req", "-x509", "-newkey", "rsa:2048", "-nodes", "-subj", "/CN=test",
        "-addext", "subjectAltName=IP:127.0.0.1", "-keyout", key, "-out", plane.certificate,
    )  # fmt: skip
    with ExitStack() as stack:
        processes = []

        def start(*command):
            log = stack.enter_context((folder / f"{command[0]}.log").open("w"))
            process = stack.enter_context(subprocess.Popen(command, env=plane.environment, stdout=log, stderr=log))
            stack.callback(process.kill)
            processes.append(process)

        def is_ready():
            assert all(process.poll() is None for process in processes), (
                f"a server has exited; see the logs in {folder}"
            )
            return plane.run("kubectl", "get", "--raw", "/readyz", check=False).returncode == 0

        start(
            "etcd", f"--data-dir={folder}/etcd", f"--listen-client-urls={client}", f"--advertise-client-urls={client}",
            f"--listen-peer-urls={peer}", f"--initial-advertise-peer-urls={peer}", f"--initial-cluster=default={peer}",
        )  # fmt: skip
        start(
            "kube-apiserver", f"--etcd-servers={client}", "--bind-address=127.0.0.1", "--advertise-address=127.0.0.1",
            f"--secure-port={port}", "--endpoint-reconciler-type=none", f"--tls-cert-file={plane.certificate}",
            f"--tls-private-key-file={key}", f"--token-auth-file={folder}/tokens", "--authorization-mode=RBAC",
            "--service-cluster-ip-range=10.96.0.0/24", "--service-account-issuer=test",
            f"--service-account-key-file={key}", f"--service-account-signing-key-file={key}",
        )  # fmt: skip
        wait_for(is_ready, "the API server is not ready", pause_seconds=0.2)
        start(
            "kube-controller-manager", f"--kubeconfig={folder}/kubeconfig", "--leader-elect=false", "--secure-port=0",
            f"--controllers={_CONTROLLERS}", "--kube-api-qps=200",
        )  # fmt: skip
        yield plane
