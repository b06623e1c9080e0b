"""The autoscaler trusts the authorities that kubectl trusts, and still verifies the API server."""

import json
import ssl
from contextlib import nullcontext
from http.server import BaseHTTPRequestHandler, HTTPServer
from threading import Thread

import pytest

from kvbus.autoscale.providers.kubernetes import KubernetesError, KubernetesProvider, connect, core_api
from tests.kubernetes_packages import need_kubernetes
from tests.live.certificates import write_certificates


class Api(BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_response(200)
        self.send_header("Content-Type", "application/json")
        self.end_headers()
        self.wfile.write(b'{"spec": {"replicas": 3}, "data": {}}')


@pytest.fixture
def port(tmp_path):
    write_certificates(tmp_path)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(tmp_path / "crt", tmp_path / "key")
    with HTTPServer(("127.0.0.1", 0), Api) as server:
        server.socket = context.wrap_socket(server.socket, server_side=True)
        Thread(target=server.serve_forever, args=(0.01,)).start()
        yield server.server_port
        server.shutdown()


@pytest.mark.parametrize(
    ("settings", "problem"),
    [
        ({"certificate-authority": "ca.crt"}, None),
        ({"certificate-authority": "ca.crt", "tls-server-name": "another"}, "Hostname mismatch"),
        ({}, "unable to get local issuer"),
    ],
)
def test_authority_needs_no_key_usage(tmp_path, monkeypatch, port, settings, problem):
    (file := tmp_path / "config").write_text(
        json.dumps(
            {
                "current-context": "c",
                "clusters": [{"name": "c", "cluster": {"server": f"https://127.0.0.1:{port}", **settings}}],
                "contexts": [{"name": "c", "context": {"cluster": "c"}}],
            }
        )
    )
    config = need_kubernetes("kubernetes.config")
    monkeypatch.setattr(need_kubernetes().Configuration, "_default", None)
    monkeypatch.setattr(config, "load_config", lambda: config.load_kube_config(str(file)))
    provider = KubernetesProvider("kvbus", "default", connect(), core_api())
    with pytest.raises(KubernetesError, match=problem) if problem else nullcontext():
        assert provider.new_name(None) == "kvbus-3"
