"""Serving the web console, and using it in headless Chromium."""

import subprocess
import sys
from contextlib import closing, contextmanager
from pathlib import Path

from playwright.sync_api import expect

from tests.live.polling import wait_for

expect.set_options(timeout=30_000)


@contextmanager
def served_console(*options, key=None):
    """Run ``kvbus ui`` with the options that select a cluster, and yield its URL."""
    program = Path(sys.executable).with_name("kvbus")
    command = [program, *(["--key", key] if key else []), "ui", "--listen", "127.0.0.1:0", *options]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
        try:
            yield process.stdout.readline().strip()
            process.terminate()
            assert process.wait(20) == 0
        finally:
            process.kill()


@contextmanager
def opened_console(browser, url):
    """Open the console. Afterwards, assert that no script failed and that it asked no other server for anything."""
    problems = []
    with closing(browser.new_page(viewport={"width": 1366, "height": 768})) as page:
        page.on("pageerror", lambda error: problems.append(error.stack))
        page.on("dialog", lambda dialog: dialog.type == "beforeunload" or problems.append(dialog.message))
        # Chromium also logs each response with an error status, and some tests provoke those.
        page.on("console", lambda line: "status of" in line.text or problems.append(line.text))
        page.on("request", lambda sent: sent.url.startswith(url.partition("#")[0]) or problems.append(sent.url))
        page.goto(url)
        expect(page.locator("#nodes")).to_contain_text("n1")
        yield page
    assert problems == []


@contextmanager
def delayed_reply(page, method, path, action):
    """Call ``action``, and withhold the reply to its first request with this method and path during the block."""
    held = []

    def hold(route):
        if route.request.method != method or held:
            route.fallback()
        else:
            held.append((route, route.fetch()))

    def is_held():
        page.wait_for_timeout(10)  # Playwright calls ``hold`` only during one of its own calls.
        return bool(held)

    page.route(lambda url: path in url, hold)
    action()
    wait_for(is_held, lambda: f"the page has sent no {method} {path}", seconds=30, pause_seconds=0)
    yield
    ((route, response),) = held
    with page.expect_event("requestfinished", lambda request: request is route.request):
        route.fulfill(response=response)


def press(page, name):
    page.get_by_role("button", name=name, exact=True).click()


def show_keys(page, keyspace, prefix=""):
    page.get_by_role("link", name="Data").click()
    page.locator("#keyspace").select_option(keyspace)
    page.locator("#prefix").fill(prefix)


def open_key(page, name, keyspace="default"):
    show_keys(page, keyspace)
    press(page, name)
    expect(page.locator("#key-facts")).to_contain_text("Replicas")


def await_update(page):
    """Wait until the page has drawn a report of the cluster that it requested after this call."""
    for _ in range(2):
        page.wait_for_event("request", lambda request: "/console/cluster" in request.url)
