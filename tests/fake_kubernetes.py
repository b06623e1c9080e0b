"""A fake Kubernetes API server on loopback. It has one scale and one ConfigMap, which support GET and JSON Patch."""

import json
from http.server import BaseHTTPRequestHandler, HTTPServer
from typing import Any

SCALE = "/apis/apps/v1/namespaces/data/statefulsets/kvbus/scale"
CONFIG_MAP = "/api/v1/namespaces/data/configmaps/kvbus-autoscale"


class FakeKubernetes(HTTPServer):
    """An API server that holds the StatefulSet ``kvbus`` in the namespace ``data``."""

    def __init__(self, replicas: int) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        self.found: dict[str, Any] = {
            SCALE: {"apiVersion": "autoscaling/v1", "kind": "Scale", "spec": {"replicas": replicas}},
            CONFIG_MAP: {"apiVersion": "v1", "kind": "ConfigMap"},
        }

    @property
    def replicas(self) -> int:
        return int(self.found[SCALE]["spec"]["replicas"])

    def apply(self, patch: list[dict[str, object]], path: str = SCALE) -> bool:
        """Apply a patch atomically. If a ``test`` operation fails, change nothing and return False."""
        changed = json.loads(json.dumps(self.found[path]))
        for each in patch:
            *parents, name = str(each["path"]).strip("/").split("/")
            place = changed
            for parent in parents:
                place = place[parent]
            if each["op"] == "test":
                if place.get(name) != each["value"]:
                    return False
            else:
                place[name] = each["value"]
        self.found[path] = changed
        return True


class _Handler(BaseHTTPRequestHandler):
    server: FakeKubernetes

    def do_GET(self) -> None:
        if self.path in self.server.found:
            self._answer(200, self.server.found[self.path])
        else:
            self._answer(404, {"kind": "Status", "reason": "NotFound", "code": 404})

    def do_PATCH(self) -> None:
        patch = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        if self.headers["Content-Type"] != "application/json-patch+json" or not isinstance(patch, list):
            self._answer(415, {"kind": "Status", "reason": "UnsupportedMediaType", "code": 415})
        elif self.server.apply(patch, self.path):
            self._answer(200, self.server.found[self.path])
        else:
            self._answer(422, {"kind": "Status", "reason": "Invalid", "code": 422})

    def log_message(self, format: str, *args: object) -> None:
        pass

    def _answer(self, status: int, body: object) -> None:
        data = json.dumps(body).encode()
        self.send_response(status)
        self.send_header("Content-Type", "application/json")
        self.send_header("Content-Length", str(len(data)))
        self.end_headers()
        self.wfile.write(data)
