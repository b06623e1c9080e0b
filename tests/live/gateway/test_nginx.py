"""The HTTP API and the console behind the manual's nginx configuration."""

import re
import ssl
import sys
from contextlib import closing, contextmanager, suppress
from urllib.parse import urlsplit

import pytest

from kvbus.gateway.settings import Address
from tests.live.http_gateway import Http, http_gateway
from tests.live.local_cluster import local_cluster
from tests.live.polling import wait_for
from tests.live.ports import free_base_port
from tests.live.redis_gateway import need, running
from tests.programs import output_of
from tests.tidy.tree import CHECKOUT

HOST = "kv.example.com"


@pytest.fixture(scope="module")
def nodes(tmp_path_factory):
    with local_cluster(tmp_path_factory.mktemp("nginx") / "kv", nodes=1) as cluster:
        yield cluster


@contextmanager
def nginx(folder, upstream_port, *, passes_host=True):
    need("nginx")
    need("openssl")
    certificate = ("-subj", "/CN=kv", "-addext", "subjectAltName=IP:127.0.0.1", "-keyout", "kv.key", "-out", "kv.crt")
    output_of("openssl", "req", "-x509", "-newkey", "rsa:2048", "-nodes", *certificate, cwd=folder)
    port, page = free_base_port(1), (CHECKOUT / "docs/guides/gateway.md").read_text(encoding="utf-8")
    (server,) = re.findall(r"```nginx\n(.*?)```", page, re.DOTALL)
    server = server.replace(":8080", f":{upstream_port}").replace("listen 443", f"listen 127.0.0.1:{port}")
    if not passes_host:
        server = server.replace("proxy_set_header Host $http_host;", "")
    paths = "".join(f"{kind}_temp_path {folder};" for kind in ("client_body", "proxy", "fastcgi", "uwsgi", "scgi"))
    (folder / "nginx.conf").write_text(
        f"daemon off; master_process off; pid {folder}/pid; events {{}} "
        f"http {{ access_log off; gzip on; gzip_types application/json; {paths} {server} }}",
        encoding="utf-8",
    )
    http = Http(Address("127.0.0.1", port), ssl.create_default_context(cafile=folder / "kv.crt"))

    def is_listening():
        with suppress(OSError), http.raw():
            return True

    with running(["nginx", "-e", str(folder / "log"), "-c", str(folder / "nginx.conf")]):
        wait_for(is_listening, seconds=30)
        yield http


def test_conditional_writes_and_watches_work(nodes, tmp_path):
    with http_gateway(nodes.addresses, hosts=[HOST]) as gateway, nginx(tmp_path, gateway.address.port) as http:
        path = "/v1/kv/default/a%2F..%2Fb"
        read = http("GET", path, host=HOST, accept_encoding="gzip")
        assert read.headers["ETag"].startswith("W/")
        assert http("PUT", path, b"beer", host=HOST, kvbus_context=read.headers["Kvbus-Context"]).status == 204
        assert http("GET", path, host=HOST, if_match=read.headers["ETag"]).status == 412
        with closing(http.open()) as connection:
            connection.request("GET", "/v1/watch/default?prefix=a/")
            with connection.getresponse() as events:
                assert b'"a/../b", "values": ["beer"]' in events.readline() + events.readline()


@pytest.mark.parametrize(("passes_host", "headers"), [(True, {}), (False, {"sec_fetch_site": "same-origin"})])
def test_console_accepts_the_writes_of_its_own_page(nodes, tmp_path, passes_host, headers):
    with running([sys.executable, "-m", "kvbus", "ui", "--listen", "127.0.0.1:0", "--dir", nodes.folder]) as console:
        url = urlsplit(console.stdout.readline().strip())
        own = {"host": HOST, "authorization": f"Bearer {url.fragment.removeprefix('token=')}"}
        with nginx(tmp_path, url.port, passes_host=passes_host) as http:
            path = "/console/key/default?key=k"
            assert http("PUT", path, b"v", origin=f"https://{HOST}", **own, **headers).status == 204
            assert http("PUT", path, b"v", origin="https://a.example", sec_fetch_site="cross-site", **own).status == 403
