"""The console changes only what the user has edited, and keeps the user's place."""

import re
from functools import partial

import pytest
from playwright.sync_api import expect

from tests.live.console.browser import delayed_reply, open_key, press, show_keys
from tests.live.polling import wait_for


def save(page):
    page.locator("#save").click()
    expect(page.locator("#key-status")).to_contain_text(re.compile("Saved|Nothing was written"))
    return page.locator("#key-status").inner_text()


@pytest.mark.parametrize(("keyspace", "before_ms", "typed"), [("shop", 600_000, ""), ("stock", None, "600")])
def test_changing_the_ttl_of_a_busy_counter_keeps_its_increments(page, client, keyspace, before_ms, typed):
    client.incr("busy", 1, ttl_ms=before_ms, keyspace=keyspace)
    open_key(page, "busy", keyspace)
    page.locator("#ttl").fill(typed)
    with delayed_reply(page, "GET", "/console/key/", partial(press, page, "Save")):
        client.incr("busy", 100, keyspace=keyspace)
    expect(page.locator("#key-status")).to_contain_text(re.compile("Saved|Nothing was written"))
    reply = client.get("busy", with_ttl=True, keyspace=keyspace)
    assert (reply.value, reply.ttl_ms is None) == (b"101", not typed)


@pytest.mark.parametrize("keyspace", ["shop", "cache"])
def test_new_key_does_not_replace_one_that_is_created_after_the_read(page, client, keyspace):
    client.put("neighbour", "1", keyspace=keyspace)
    open_key(page, "neighbour", keyspace)
    press(page, "New key")
    page.locator("#name").fill("contested")
    page.locator("#value").fill("console")
    with delayed_reply(page, "GET", "/console/key/", partial(press, page, "Save")):
        client.put("contested", "application", keyspace=keyspace)
    expect(page.locator("#key-status")).to_contain_text("changed")
    assert client.get("contested", keyspace=keyspace).value == b"application"
    page.locator("#name").fill("uncontested")
    press(page, "Save")
    expect(page.locator("#key-status")).to_have_text("Saved.")
    assert client.get("uncontested", keyspace=keyspace).value == b"console"


def test_saving_an_unchanged_counter_keeps_its_increments(page, client):
    client.incr("unchanged", keyspace="shop")
    open_key(page, "unchanged", "shop")
    with delayed_reply(page, "GET", "/console/key/", partial(press, page, "Save")):
        client.incr("unchanged", keyspace="shop")
    expect(page.locator("#key-status")).to_have_text("Saved.")
    assert client.get("unchanged", keyspace="shop").value == b"2"


@pytest.mark.parametrize("longer_ms", [None, 900_000])
@pytest.mark.parametrize("order", [1, -1])
def test_merged_siblings_get_the_longer_lifetime(page, client, longer_ms, order):
    key = f"merged {longer_ms} {order}"
    for value, ttl_ms in zip("ab", [300_000, longer_ms][::order], strict=True):
        client.put(key, value, ctx=b"", ttl_ms=ttl_ms, cl="all")
    open_key(page, key)
    page.locator("#value").fill("a, b")
    shown = page.locator("#ttl").input_value()
    assert save(page) == "Saved."
    ttl_ms = client.get(key, with_ttl=True).ttl_ms
    assert (ttl_ms, shown) == (None, "") if longer_ms is None else min(ttl_ms, 1000 * int(shown)) > 300_000


def test_key_that_has_expired_during_an_edit_returns_with_its_ttl(page, client):
    client.put("fleeting", "old", ttl_ms=600_000, keyspace="ledger")
    open_key(page, "fleeting", "ledger")
    page.locator("#value").fill("edited")
    client.touch("fleeting", 1, keyspace="ledger")
    wait_for(lambda: not client.get("fleeting", keyspace="ledger"))
    press(page, "Reload")
    expect(page.locator("#key-status")).to_have_text("This key does not exist.")
    assert save(page) == "Saved."
    assert 500_000 < (client.get("fleeting", with_ttl=True, keyspace="ledger").ttl_ms or 0) <= 600_000


@pytest.mark.parametrize("typed", ["device/Acme Corp", 'device/ ("Acme Corp"'])
def test_records_of_a_tenant_are_found_by_the_text_in_the_list(page, client, typed, tmp_path):
    devices = client.collection("device/", hash_tag=True, keyspace="app")
    devices.put_many({(tenant, number): {} for tenant in ("Acme Corp", "Globex") for number in (1, 2)})
    show_keys(page, "app")
    expect(page.locator("#list-status")).to_have_text("4 keys")
    page.locator("#prefix").fill(typed)
    expect(page.locator("#list-status")).not_to_have_text("4 keys")
    assert page.locator("#keys button").all_inner_texts() == ['device/ ("Acme Corp", 1)', 'device/ ("Acme Corp", 2)']
    page.screenshot(path=tmp_path / "tenant.png")


def test_saved_key_that_has_expired_is_shown_as_missing(page, client):
    client.put("brief", "old", keyspace="ledger")
    open_key(page, "brief", "ledger")
    page.locator("#ttl").fill("600")
    assert save(page) == "Saved."
    client.touch("brief", 1, keyspace="ledger")
    wait_for(lambda: not client.get("brief", keyspace="ledger"))
    press(page, "brief")
    expect(page.locator("#value")).to_have_value("")
    assert page.locator("#key-status").inner_text() == "This key does not exist."


def test_list_keeps_its_length_after_a_save(page, client):
    client.put_many({f"long/{number}": "old" for number in range(300)}, keyspace="cache")
    show_keys(page, "ledger", "long/")
    press(page, "Search")
    page.locator("#keyspace").select_option("cache")
    for count in (100, 200):
        expect(page.locator("#list-status")).to_have_text(f"{count} keys so far")
        press(page, "Load more")
    press(page, "long/251")
    expect(page.locator("#value")).to_have_value("old")
    client.delete("long/0", keyspace="cache")
    page.locator("#value").fill("new")
    assert save(page) == "Saved."
    expect(page.locator("#list-status")).not_to_contain_text("300 keys")
    assert page.locator("#keys button").count() == 299


@pytest.mark.parametrize("keyspace", ["shop", "ledger"])
def test_counter_is_replaced_with_other_text_only_after_a_question(page, client, keyspace, tmp_path):
    client.incr("asked", 29, keyspace=keyspace)
    open_key(page, "asked", keyspace)
    page.locator("#value").fill("30\n")
    press(page, "Save")
    expect(page.locator("dialog[open], #key-status .good")).to_be_visible()
    assert "increments will fail" in page.locator("dialog[open], #key-status .good").inner_text()
    page.screenshot(path=tmp_path / "counter.png")
    press(page, "Keep editing")
    page.locator("#value").fill("30")
    assert save(page) == "Saved."
    assert client.incr("asked", keyspace=keyspace) == 31


def test_reload_keeps_the_keyspace_the_prefix_and_the_open_key(page, client):
    client.put("kept/place", "here", keyspace="ledger")
    show_keys(page, "ledger", "kept/")
    expect(page.locator("#list-status")).to_have_text("1 key")
    press(page, "kept/place")
    page.reload()
    expect(page.locator("#keys button").first).to_be_visible()
    assert [page.locator(each).input_value() for each in ("#keyspace", "#prefix")] == ["ledger", "kept/"]
    expect(page.locator("#value")).to_have_value("here")
    assert "kept" not in page.url


def test_limit_of_a_ttl_is_stated_in_seconds(page, client):
    client.put("eternal", "1", keyspace="ledger")
    open_key(page, "eternal", "ledger")
    page.locator("#ttl").fill("99999999999")
    assert "70368744177" in page.locator("#ttl").evaluate("field => field.validationMessage")
    page.locator("#ttl").fill("70368744177")
    assert save(page) == "Saved."


def test_bar_of_a_rebalance_counts_the_copied_replicas_and_never_goes_back(page, tmp_path):
    progress = {}

    def report(route):
        view = route.fetch().json()
        route.fulfill(json=view | progress | {"copied": view.get("copied", 0) + progress["copied"]})

    for moving, copied, done in ((48, 0, 0), (48, 30, 30), (48, 0, 30), (8, 2, 42)):
        text = f"{moving} of 192 replicas are still to move, {copied} of them copied already"
        progress.update(moving=moving, copied=copied, rebalancing=text)
        page.route("**/console/cluster*", report)
        expect(page.locator("#rebalancing")).to_contain_text(text)
        assert page.locator("progress").evaluate("bar => [bar.value, bar.max]") == [done, 48]
    page.screenshot(path=tmp_path / "bar.png")
    page.unroute_all(behavior="wait")


def test_cp_write_just_after_a_partition_waits_for_the_election(page, client, tmp_path):
    client.put("console/cart", "old", keyspace="ledger")
    open_key(page, "console/cart", "ledger")
    leader = page.locator("#key-facts .chip", has_text="leader").inner_text()[:2]
    page.get_by_role("link", name="Faults").click()
    page.locator("#demo-cp").select_option("ledger")
    for name in {"n3"} ^ {leader}:
        page.locator(f'#fault-ring [data-node="{name}"]').click()
    written, read = (page.locator('form.side-a [data-mode="cp"] dd').nth(index) for index in range(2))
    expect(read).to_have_text("old")
    try:
        with page.expect_response("**/console/partition*"):
            press(page, "Partition")
        press(page, "Write on A")
        page.screenshot(path=tmp_path / "election.png")
        expect(written).to_have_text(re.compile("stored|unknown|refused"))
        assert written.inner_text() == "stored"
    finally:
        with page.expect_response("**/console/heal*"):
            press(page, "Heal")
