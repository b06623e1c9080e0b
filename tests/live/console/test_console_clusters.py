"""The web console on a cluster that rebalances, on one with two data centres, and with limited credentials."""

import re
from contextlib import contextmanager
from random import Random

import pytest
from playwright.sync_api import expect

from kvbus import Client
from kvbus.config.data_centres import Sites
from kvbus.local.temporary import TemporaryCluster
from kvbus.security.new_keys import add_client, make_cluster
from tests.live.console.browser import open_key, opened_console, press, served_console, show_keys
from tests.live.local_cluster import local_cluster, run_kvbus

KEYSPACES = {"default": {}, "ledger": {"mode": "cp"}}
RECORD_SUMMARIES = """() => {
  window.summaries = [];
  setInterval(() => summaries.push(document.querySelector("#summary").textContent), 50);
}"""


@contextmanager
def console_of(browser, cluster):
    with served_console("--connect", cluster.nodes["n1"].client) as url, opened_console(browser, url) as page:
        yield page


def save(page, text):
    page.locator("#value").fill(text)
    press(page, "Save")
    expect(page.locator("#key-status")).to_have_text("Saved.")


def test_rebalancing_is_shown_and_a_draft_outlives_its_coordinator(browser, tmp_path):
    with TemporaryCluster(4, KEYSPACES) as cluster, cluster.cluster_client() as client:
        client.put("moved", "old", keyspace="ledger")
        with console_of(browser, cluster) as page:
            open_key(page, "moved", "ledger")
            page.locator("#coordinator").select_option("n4")
            page.locator("#value").fill("draft")
            # Rebalancing cannot finish while one of its targets is unreachable.
            cluster.cut([way for other in ("n1", "n2", "n4") for way in (("n3", other), (other, "n3"))])
            run_kvbus("leave", "n4", "--timeout", "0", "--connect", cluster.nodes["n1"].client)
            page.get_by_role("link", name="Cluster").click()
            expect(page.locator("#rebalancing")).to_contain_text(re.compile(r"n4 is leaving; \d+ of \d+ replicas"))
            expect(page.locator("#nodes tr", has_text="n4")).to_contain_text("leaving")
            expect(page.locator("#ring .move").first).to_contain_text("is moving to")
            page.screenshot(path=tmp_path / "rebalancing.png", full_page=True)
            cluster.heal()
            expect(page.locator("#rebalancing")).to_be_hidden(timeout=60_000)
            expect(page.locator("#ring [data-node]")).to_have_count(3)
            page.get_by_role("link", name="Faults").click()
            expect(page.locator("#sides button")).to_have_count(3)
            page.get_by_role("link", name="Data").click()
            expect(page.locator("#coordinator")).to_have_value("")
            expect(page.locator("#value")).to_have_value("draft")
            save(page, "draft")
            expect(page.locator("#key-facts")).not_to_contain_text("n4")
        assert client.get("moved", keyspace="ledger").value == b"draft"


def test_joining_node_is_no_problem(browser, tmp_path):
    with local_cluster(tmp_path / "kv", room=1) as cluster, Client(cluster.addresses, deadline_ms=30_000) as client:
        client.put_many({b"%d" % number: Random(number).randbytes(1000) for number in range(20_000)}, cl="all")
        with served_console("--dir", cluster.folder) as url, opened_console(browser, url) as page:
            expect(page.locator("#summary")).to_have_text("Healthy")
            page.evaluate(RECORD_SUMMARIES)
            cluster.command("add")
            expect(page.locator("#nodes")).to_contain_text("n4")
            expect(page.locator("#rebalancing")).to_be_hidden()
            assert set(page.evaluate("summaries")) == {"Healthy"}


def test_two_data_centres_are_drawn_edited_and_split(browser, tmp_path):
    sites = Sites.of({"east": 2, "west": 2, "north": "witness"})
    with TemporaryCluster(keyspaces=KEYSPACES, sites=sites, delay_ms=150) as cluster, cluster.client("n1") as client:
        client.put_many({f"shared {number}": "old" for number in range(4)}, w=4)
        client.put("shared", "old", keyspace="ledger")
        with console_of(browser, cluster) as page:
            expect(page.locator("#nodes th.group")).to_have_text(["east", "west", "north"])
            expect(page.locator("#ring .site-name")).to_have_text(["east", "west", "north"])
            # A local quorum sees only the writes of its own data centre at once.
            for number in range(4):
                open_key(page, f"shared {number}")
                save(page, "new")
                assert page.locator("#value").input_value() == "new"
                press(page, "Delete")
                press(page, "Delete key")
                expect(page.locator("#key-status")).to_have_text("Deleted.")
            open_key(page, "shared", "ledger")
            for node in ("n3", "n5"):
                page.locator("#coordinator").select_option(node)
                save(page, node)
                assert client.get("shared", keyspace="ledger").value == node.encode()
            page.get_by_role("link", name="Faults").click()
            press(page, "Partition")
            expect(page.locator("#active-faults")).to_contain_text("|")
            assert "n1,n2,n5 | n3,n4" in page.locator("#active-faults").inner_text()
            expect(page.locator("#fault-ring .broken")).to_have_count(6)
            expect(page.locator('form.side-a [data-mode="cp"]')).to_contain_text("no value")
            expect(page.locator('form.side-b [data-mode="cp"]')).to_contain_text("no quorum")
            page.screenshot(path=tmp_path / "split.png")


@pytest.fixture(scope="module")
def secured(tmp_path_factory):
    folder = tmp_path_factory.mktemp("secured")
    make_cluster(keys := folder / "keys")
    credentials = {
        "billing": add_client(keys, "billing", "write", ["ledger", "missing"]),
        "viewer": add_client(keys, "viewer", "read", []),
    }
    settings = '[keyspaces.ledger]\nmode = "cp"\n'
    with local_cluster(folder, nodes=2, settings=settings, secure=True) as cluster:
        yield cluster, credentials


def test_pages_offer_only_the_keyspaces_of_an_applications_credentials(browser, secured):
    cluster, credentials = secured
    with (
        served_console("--dir", cluster.folder, key=credentials["billing"]) as url,
        opened_console(browser, url) as page,
    ):
        show_keys(page, "ledger", "none")
        expect(page.locator("#list-status")).to_have_text("No key has this prefix.")
        expect(page.locator("#keyspace option")).to_have_text(["ledger (CP)"])
        page.get_by_role("link", name="Faults").click()
        expect(page.locator("#demo-cp option")).to_have_text(["ledger"])
        expect(page.locator("#demo-ap option")).to_have_text(["none"])
        press(page, "Write on A")
        expect(page.locator("form.side-a .outcome")).to_contain_text(re.compile("stored.*beer"))


def test_read_role_is_told_why_it_changes_nothing_and_keeps_its_draft(browser, secured, tmp_path):
    cluster, credentials = secured
    assert run_kvbus("put", "report", "stored", "--dir", str(cluster.folder)).returncode == 0
    refusal = re.compile("Nothing was written: viewer has the role read")
    with (
        served_console("--dir", cluster.folder, key=credentials["viewer"]) as url,
        opened_console(browser, url) as page,
    ):
        open_key(page, "report")
        for field, text in (("#ttl", "600"), ("#value", "typed")):
            page.locator(field).fill(text)
            press(page, "Save")
            expect(page.locator("#key-status")).to_contain_text(refusal)
        press(page, "Delete")
        press(page, "Delete key")
        expect(page.locator("#key-status")).to_contain_text(re.compile(f"{refusal.pattern}.*delete"))
        expect(page.locator("#value")).to_have_value("typed")
        page.screenshot(path=tmp_path / "role.png", full_page=True)
        page.get_by_role("link", name="Faults").click()
        press(page, "Write on A")
        expect(page.locator('form.side-a [data-mode="ap"]')).to_contain_text(re.compile("refused.*unauthorized"))
        press(page, "Partition")
        expect(page.locator("#fault-status")).to_contain_text("needs admin")
