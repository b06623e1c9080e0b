"""The page at ``/`` on a node's HTTP port."""

import asyncio
import re

from prometheus_client import CollectorRegistry

import kvbus
from kvbus.runtime.http import http_app


def get(path):
    app = http_app(CollectorRegistry(), lambda: (True, {}), node="n1", cluster="<script>{kv}")
    sent = []

    async def send(message):
        sent.append(message)

    asyncio.run(app({"type": "http", "method": "GET", "path": path, "headers": []}, None, send))
    return sent[0]["status"], sent[1]["body"].decode()


def test_the_page_names_the_node_cluster_and_version_as_text():
    status, page = get("/")
    assert status == 200
    assert "kvbus node n1" in page
    assert "&lt;script&gt;{kv}" in page
    assert f"kvbus {kvbus.__version__}" in page


def test_every_link_leads_to_an_endpoint():
    links = re.findall(r'href="(.*?)"', get("/")[1])
    assert {link: get(f"/{link}")[0] for link in links} == {"metrics": 200, "readyz": 200, "healthz": 200}
