"""A fake of S3, STS and the container credentials endpoint, on one loopback port."""

import json
import ssl
import subprocess
from html import escape
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import NamedTuple
from urllib.parse import parse_qsl, unquote, urlsplit

_EXPIRY = "2999-01-01T00:00:00Z"


class Request(NamedTuple):
    method: str
    path: str
    query: dict[str, str]
    headers: dict[str, str]

    @property
    def key_id(self):
        return self._scope[0]

    @property
    def region(self):
        return self._scope[2]

    @property
    def _scope(self):
        return self.headers["authorization"].partition("Credential=")[2].split("/")


class FakeS3(ThreadingHTTPServer):
    """Serves the bucket ``bucket``, without bulk deletes.

    ``refuse(request)`` may return an HTTP status, an error code and a message, which replace the normal response.
    """

    def __init__(self, tls=None):
        super().__init__(("127.0.0.1", 0), _Handler)
        self.url = f"{'https' if tls else 'http'}://127.0.0.1:{self.server_port}"
        if tls:
            self.socket = tls.wrap_socket(self.socket, server_side=True)
        self.objects, self.requests = {}, []
        self.refuse = lambda request: None
        self.version_id = None

    def environment(self, **variables):
        """Return variables that direct every service to this server. A value of None removes a variable."""
        endpoints = dict.fromkeys(("AWS_ENDPOINT_URL", "AWS_ENDPOINT_URL_STS", "AWS_METADATA_ENDPOINT"), self.url)
        merged = {**endpoints, "AWS_ACCESS_KEY_ID": "id", "AWS_SECRET_ACCESS_KEY": "secret", **variables}
        return {name: str(value) for name, value in merged.items() if value is not None}

    def handle_error(self, request, client_address):
        """Ignore clients that disconnect."""


class _Handler(BaseHTTPRequestHandler):
    def log_message(self, *arguments):
        pass

    def _serve(self):
        server, url = self.server, urlsplit(self.path)
        body = self.rfile.read(int(self.headers.get("content-length", 0)))
        headers = {name.lower(): value for name, value in self.headers.items()}
        request = Request(self.command, unquote(url.path), dict(parse_qsl(url.query)), headers)
        server.requests.append(request)
        key = request.path.removeprefix("/bucket").removeprefix("/")
        if refusal := server.refuse(request):
            self._fail(*refusal)
        elif request.query.get("Action") == "AssumeRoleWithWebIdentity":
            fields = {"AccessKeyId": "role", "SecretAccessKey": "s", "SessionToken": "t", "Expiration": _EXPIRY}
            credentials = _xml("Credentials", *(_xml(*each) for each in fields.items()))
            self._reply(200, _xml("Response", _xml("AssumeRoleWithWebIdentityResult", credentials)).encode())
        elif request.path == "/credentials":
            fields = {"AccessKeyId": "pod", "SecretAccessKey": "s", "Token": "t", "Expiration": _EXPIRY}
            self._reply(200, json.dumps(fields).encode())
        elif not request.path.startswith("/bucket"):
            self._fail(404, "NoSuchBucket", "The specified bucket does not exist")
        elif self.command == "POST":
            self._fail(405, "MethodNotAllowed", "The method is not allowed")
        elif self.command == "PUT":
            server.objects[key] = body
            self._reply(200)
        elif self.command == "DELETE":
            server.objects.pop(key, None)
            self._reply(204)
        elif not key:
            facts = _xml("Size", "1") + _xml("LastModified", "2020-01-01T00:00:00Z")
            keys = sorted(each for each in server.objects if each.startswith(request.query["prefix"]))
            rows = (_xml("Contents", _xml("Key", escape(each)), facts) for each in keys)
            self._reply(200, _xml("ListBucketResult", *rows).encode())
        elif key in server.objects:
            self._reply(200, server.objects[key])
        else:
            self._fail(404, "NoSuchKey", "The specified key does not exist")

    do_GET = do_HEAD = do_PUT = do_POST = do_DELETE = _serve

    def _fail(self, status, code, message):
        self._reply(status, _xml("Error", _xml("Code", code), _xml("Message", escape(message))).encode())

    def _reply(self, status, body=b""):
        self.send_response(status)
        headers = {"content-length": str(len(body)), "etag": '"1"', "last-modified": self.date_time_string()}
        if self.server.version_id:
            headers["x-amz-version-id"] = self.server.version_id
        for name, value in headers.items():
            self.send_header(name, value)
        self.end_headers()
        self.wfile.write(b"" if self.command == "HEAD" else body)


def _xml(tag, *content):
    return f"<{tag}>{''.join(content)}</{tag}>"


def private_tls(folder):
    """Return a server context for 127.0.0.1, whose certificate is signed by the new authority ``folder/ca.crt``."""
    new = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 2"
    server = "-addext subjectAltName=IP:127.0.0.1 -addext basicConstraints=CA:FALSE -CA ca.crt -CAkey ca.key"
    for options in ("-keyout ca.key -out ca.crt -subj /CN=ca", f"-keyout s3.key -out s3.crt -subj /CN=s3 {server}"):
        subprocess.run(f"{new} {options}".split(), cwd=folder, capture_output=True, check=True)
    context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    context.load_cert_chain(folder / "s3.crt", folder / "s3.key")
    return context
