"""Fixtures for the tests of the web console. The tests of one file share a cluster, a console and a browser."""

import shutil

import pytest
from playwright.sync_api import sync_playwright

from kvbus import Client
from tests.live.console.browser import opened_console, served_console
from tests.live.local_cluster import local_cluster

KEYSPACES = """
[keyspaces]
ledger = { mode = "cp" }
shop = { typed = true, value_bytes = 1_000_000 }
stock = { mode = "cp", typed = true }
cache = { conflicts = "newest" }
app = { mode = "cp", placement = "tags" }
example = { mode = "cp", placement = "tags" }
"""


@pytest.fixture(scope="module")
def nodes(tmp_path_factory):
    with local_cluster(tmp_path_factory.mktemp("console") / "kv", settings=KEYSPACES) as cluster:
        yield cluster


@pytest.fixture(scope="module")
def client(nodes):
    with Client(nodes.addresses, deadline_ms=20_000) as opened:
        yield opened


@pytest.fixture(scope="module")
def url(nodes):
    with served_console("--dir", nodes.folder) as address:
        yield address


# Playwright runs an event loop in this thread, which must end before other files call asyncio.run.
@pytest.fixture(scope="module")
def browser():
    if (chromium := shutil.which("chromium")) is None:
        pytest.skip("chromium is not installed")
    with sync_playwright() as playwright, playwright.chromium.launch(executable_path=chromium) as launched:
        yield launched


@pytest.fixture
def page(browser, url):
    with opened_console(browser, url) as opened:
        yield opened
