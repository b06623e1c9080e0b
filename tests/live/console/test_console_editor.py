"""The console's editor loses neither the user's changes nor those of other clients."""

import re
from functools import partial

import pytest
from playwright.sync_api import expect

from tests.live.console.browser import await_update, delayed_reply, open_key, press, show_keys
from tests.live.local_cluster import run_kvbus
from tests.live.polling import wait_for

KEY_PATH = "/console/key/"


def await_outcome(page):
    """Wait for the outcome of a write, and return its text."""
    expect(page.locator("#key-status")).to_contain_text(re.compile("Saved|Deleted|Nothing was written|still exists"))
    return page.locator("#key-status").inner_text()


def save(page):
    page.locator("#save").click()
    return await_outcome(page)


def delete(page):
    press(page, "Delete")
    press(page, "Delete key")
    return await_outcome(page)


def delayed_save(page):
    return delayed_reply(page, "PUT", KEY_PATH, partial(press, page, "Save"))


def test_saving_only_a_ttl_keeps_the_increments_of_a_counter(page, client):
    client.incr("visits", 41, keyspace="shop")
    open_key(page, "visits", "shop")
    client.incr("visits", 100, keyspace="shop")
    page.locator("#ttl").fill("600")
    assert save(page) == "Saved."
    reply = client.get("visits", with_ttl=True, keyspace="shop")
    assert (reply.value, 500_000 < reply.ttl_ms <= 600_000) == (b"141", True)
    expect(page.locator("#value")).to_have_value("141")


@pytest.mark.parametrize("keyspace", ["default", "ledger"])
def test_saving_only_a_ttl_creates_no_version_and_spares_a_newer_one(page, client, keyspace):
    client.put("lease", "1", keyspace=keyspace)
    before = client.get("lease", keyspace=keyspace)
    open_key(page, "lease", keyspace)
    page.locator("#ttl").fill("600")
    assert save(page) == "Saved."
    after = client.get("lease", with_ttl=True, keyspace=keyspace)
    assert (after.rev, after.ctx, 500_000 < after.ttl_ms <= 600_000) == (before.rev, before.ctx, True)
    client.put("lease", "2", keyspace=keyspace)
    page.locator("#ttl").fill("5")
    assert "the key has changed" in save(page)
    assert client.get("lease", with_ttl=True, keyspace=keyspace).ttl_ms is None


@pytest.mark.parametrize("ttl", ["", "600"], ids=["put", "touch"])
def test_cp_write_is_refused_if_the_key_changes_after_the_consoles_comparison(page, client, ttl):
    client.put("raced", "1", keyspace="ledger")
    open_key(page, "raced", "ledger")
    page.locator("#ttl").fill(ttl)
    with delayed_reply(page, "GET", KEY_PATH, partial(press, page, "Save")):
        client.put("raced", "2", keyspace="ledger")
    assert "the key has changed" in await_outcome(page)
    reply = client.get("raced", with_ttl=True, keyspace="ledger")
    assert (reply.value, reply.ttl_ms) == (b"2", None)


@pytest.mark.parametrize("write", [save, delete])
@pytest.mark.parametrize("keyspace", ["shop", "cache"])
def test_keyspace_without_versions_keeps_a_newer_value_and_promises_nothing(page, client, keyspace, write):
    client.put("price", "1", keyspace=keyspace)
    open_key(page, "price", keyspace)
    client.put("price", "2", keyspace=keyspace)
    page.locator("#value").fill("3")
    outcome = write(page)
    assert client.get("price", keyspace=keyspace).values == [b"2"]
    assert "the key has changed" in outcome
    expect(page.get_by_text("cannot promise")).to_be_visible()
    expect(page.locator("#value")).to_have_value("3")


@pytest.mark.parametrize("keyspace", ["shop", "stock"])
def test_set_is_deleted_only_with_the_members_that_were_shown(page, client, keyspace):
    client.add("tags", "old", keyspace=keyspace)
    open_key(page, "tags", keyspace)
    client.add("tags", "new", keyspace=keyspace)
    assert "the key has changed" in delete(page)
    press(page, "Reload")
    expect(page.locator("#collection td")).to_have_text(["new", "old"])
    assert delete(page) == "Deleted."
    assert not client.members("tags", keyspace=keyspace)


def test_reload_shows_the_newer_value_beside_the_draft_which_can_then_be_saved(page, client, tmp_path):
    client.put("balance", "1", keyspace="ledger")
    open_key(page, "balance", "ledger")
    expect(page.locator("#key-facts")).to_contain_text("leader")
    expect(page.get_by_text("cannot promise")).to_be_hidden()
    client.put("balance", "<b>2", keyspace="ledger")
    page.locator("#value").fill("3")
    for _ in range(2):
        assert "the key has changed" in save(page)
    assert client.get("balance", keyspace="ledger").value == b"<b>2"
    press(page, "Reload")
    expect(page.locator("#newer-value pre")).to_have_text("<b>2")
    page.screenshot(path=tmp_path / "newer.png")
    assert save(page) == "Saved."
    assert client.get("balance", keyspace="ledger").value == b"3"
    expect(page.locator("#newer-value")).to_be_empty()


@pytest.mark.parametrize("keyspace", ["default", "ledger", "shop"])
def test_text_that_is_typed_during_a_save_stays_in_the_form(page, client, keyspace):
    client.put("note", "old", keyspace=keyspace)
    open_key(page, "note", keyspace)
    page.locator("#value").fill("first")
    with delayed_save(page):
        page.locator("#value").fill("first, second")
        page.locator("#save").click(force=True)
    outcome = await_outcome(page)
    assert page.locator("#value").input_value() == "first, second"
    assert outcome == "Saved. Your later changes are not saved yet."
    expect(page.locator("#newer-value")).to_be_empty()
    assert save(page) == "Saved."
    assert client.get("note", keyspace=keyspace).values == [b"first, second"]


def test_late_refusal_names_its_own_key_and_keeps_its_text(page, client, tmp_path):
    first, text = "<i>first", "x" * 20_000
    client.put_many({first: "one", "second": "2"}, keyspace="ledger")
    open_key(page, first, "ledger")
    page.locator("#value").fill(text)
    with delayed_save(page):
        press(page, "second")
        expect(page.locator("#value")).to_have_value("2")
    expect(page.locator("#data-page")).to_contain_text("Nothing was written")
    assert page.locator("#key-status").inner_text() == ""
    expect(page.locator("#waiting li")).to_contain_text(re.compile(f"{first}.*Nothing was written"))
    page.screenshot(path=tmp_path / "refusal.png")
    press(page, f"Open {first}")
    expect(page.locator("#value")).to_have_value(text)
    expect(page.locator("#key-status")).to_contain_text("Nothing was written")


def test_late_success_leaves_the_open_key_selected_and_unchanged(page, client):
    client.put_many({"saved": "1", "opened": "2"})
    open_key(page, "saved")
    page.locator("#value").fill("3")
    with delayed_save(page):
        press(page, "opened")
        expect(page.locator("#value")).to_have_value("2")
        page.locator("#value").fill("4")
    await_update(page)
    assert page.locator('#keys [aria-current="true"]').inner_text() == "opened"
    expect(page.locator("#waiting")).to_be_hidden()
    assert (page.locator("#value").input_value(), page.locator("#key-status").inner_text()) == ("4", "")


def test_late_read_replaces_neither_a_later_read_nor_a_draft(page, client):
    client.put("slow", "v1")
    open_key(page, "slow")
    with delayed_reply(page, "GET", KEY_PATH, partial(press, page, "Reload")):
        client.put("slow", "v2")
        press(page, "Reload")
        expect(page.locator("#value")).to_have_value("v2")
    await_update(page)
    assert page.locator("#value").input_value() == "v2"
    with delayed_reply(page, "GET", KEY_PATH, partial(press, page, "Reload")):
        page.locator("#value").fill("draft")
    assert save(page) == "Saved."
    assert client.get("slow").values == [b"draft"]


def visit_keyspace(page):
    show_keys(page, "ledger")
    open_key(page, "draft")


def visit_key(page):
    press(page, "neighbour")
    expect(page.locator("#value")).to_have_value("other")
    open_key(page, "draft")


def visit_new_key(page):
    press(page, "New key")
    open_key(page, "draft")


def change_coordinator(page):
    with delayed_reply(page, "GET", KEY_PATH, partial(page.locator("#coordinator").select_option, "n2")):
        pass
    await_update(page)


def reload_key(page):
    with delayed_reply(page, "GET", KEY_PATH, partial(press, page, "Reload")):
        pass
    await_update(page)


@pytest.mark.parametrize("leave", [visit_keyspace, visit_key, visit_new_key, change_coordinator, reload_key])
def test_draft_survives(page, client, leave):
    client.put_many({"draft": "stored", "neighbour": "other"})
    open_key(page, "draft")
    page.locator("#value").fill("typed")
    page.locator("#ttl").fill("600")
    leave(page)
    assert [page.locator(field).input_value() for field in ("#value", "#ttl")] == ["typed", "600"]
    assert save(page) == "Saved."
    assert client.get("draft").values == [b"typed"]


def test_reloading_the_page_asks_only_while_there_is_a_draft(page, client):
    questions = []
    page.on("dialog", lambda dialog: (questions.append(dialog.type), dialog.dismiss()))
    client.put("asked", "stored")
    open_key(page, "asked")
    page.locator("#value").fill("typed")
    show_keys(page, "ledger")
    page.evaluate("setTimeout(() => location.reload())")
    await_update(page)
    assert questions == ["beforeunload"]
    press(page, "Discard asked")
    page.reload()
    assert questions == ["beforeunload"]


def test_typing_removes_the_earlier_success_and_can_be_discarded(page, client):
    client.put("again", "stored")
    open_key(page, "again")
    assert save(page) == "Saved."
    page.locator("#value").fill("typed")
    assert page.locator("#key-status").inner_text() == ""
    press(page, "Discard changes")
    expect(page.locator("#value")).to_have_value("stored")


def test_draft_of_a_new_key_is_saved_in_its_own_keyspace(page, client):
    show_keys(page, "ledger")
    press(page, "New key")
    page.locator("#name").fill("fresh")
    page.locator("#value").fill("typed")
    show_keys(page, "default")
    press(page, "Open New key fresh")
    expect(page.locator("#keyspace")).to_have_value("ledger")
    assert save(page) == "Saved."
    assert [client.get("fresh", keyspace=each).value for each in ("ledger", "default")] == [b"typed", None]


def test_sibling_replaces_typed_text_only_after_a_question(page, client):
    for value in ("beer", "crisps"):
        client.put("cart", value, ctx=b"", w=3)
    open_key(page, "cart")
    page.locator("#value").fill("merged")
    press(page, "Use sibling 2")
    assert page.locator("#value").input_value() == "merged"
    press(page, "Replace text")
    expect(page.locator("#value")).to_have_value(page.locator("#siblings pre").last.inner_text())


def test_deletion_reports_a_newer_write_that_has_survived(page, client):
    client.put("survivor", "old")
    open_key(page, "survivor")
    client.put("survivor", "new")
    assert "a newer write has survived" in delete(page)
    expect(page.locator("#value")).to_have_value("new")
    assert client.get("survivor").values == [b"new"]


@pytest.mark.parametrize("keyspace", ["default", "cache"])
def test_saving_does_not_bring_back_an_expired_key(page, client, keyspace):
    client.put("session", "old", keyspace=keyspace)
    open_key(page, "session", keyspace)
    client.touch("session", 1, keyspace=keyspace)
    wait_for(lambda: not client.get("session", keyspace=keyspace).values, lambda: "the key has not expired", seconds=5)
    page.locator("#value").fill("typed")
    outcome = save(page)
    assert client.get("session", keyspace=keyspace).values == []
    assert "has expired" in outcome
    press(page, "Reload")
    expect(page.locator("#key-status")).to_have_text("This key does not exist.")
    assert save(page) == "Saved."
    assert client.get("session", keyspace=keyspace).values == [b"typed"]


def test_ttl_counts_down_until_the_key_has_expired(page, client):
    client.put("countdown", "1", ttl_ms=600_000)
    open_key(page, "countdown")
    for skipped_ms, text in ((300_000, "expires in [45][.0-9]* min"), (300_000, "expired")):
        page.clock.set_fixed_time((page.evaluate("Date.now()") + skipped_ms) / 1000)
        expect(page.locator("#key-facts")).to_contain_text(re.compile(text))


def test_dropping_the_keyspace_closes_the_editor_and_keeps_the_draft(page, client, nodes, tmp_path):
    assert run_kvbus("keyspace", "add", "doomed", "--dir", str(nodes.folder)).returncode == 0
    client.put("orphan", "stored", keyspace="doomed")
    open_key(page, "orphan", "doomed")
    page.locator("#value").fill("<b>typed")
    assert run_kvbus("keyspace", "drop", "doomed", "--yes", "--dir", str(nodes.folder)).returncode == 0
    expect(page.locator("#keyspace")).not_to_have_value("doomed")
    expect(page.locator("#editor")).to_be_hidden()
    expect(page.locator("#no-key")).to_be_visible()
    expect(page.locator("#waiting")).to_contain_text("The keyspace doomed has been dropped.")
    expect(page.locator("#waiting pre")).to_have_text("<b>typed")
    page.screenshot(path=tmp_path / "dropped.png")


def test_key_that_has_gone_is_created_again_with_the_value_that_was_shown(page, client):
    client.put("gone", "last copy", keyspace="ledger")
    open_key(page, "gone", "ledger")
    page.locator("#ttl").fill("600")
    client.delete("gone", keyspace="ledger")
    assert "press Reload first" in save(page)
    press(page, "Reload")
    expect(page.locator("#key-status")).to_contain_text("does not exist")
    assert save(page) == "Saved."
    assert client.get("gone", keyspace="ledger").value == b"last copy"


def test_double_click_discards_only_one_draft(page, client):
    client.put_many(dict.fromkeys(["draft1", "draft2", "draft3"], "stored"))
    for key in ("draft1", "draft2", "draft3"):
        open_key(page, key)
        expect(page.locator("#value")).to_have_value("stored")
        page.locator("#value").fill("typed")
    page.get_by_role("button", name="Discard draft1").dblclick()
    expect(page.locator("#waiting li")).to_have_count(1, timeout=2000)


def test_second_save_does_not_resolve_the_siblings_of_the_first(page, client):
    client.put("twice", "stored")
    open_key(page, "twice")
    page.locator("#value").fill("mine")
    client.put("twice", "theirs")
    assert "siblings" in save(page)
    page.locator("#save").click()
    expect(page.locator("#key-status")).to_contain_text("choose a sibling")
    assert sorted(client.get("twice").values) == [b"mine", b"theirs"]


def test_refusal_is_scrolled_into_view(page, client):
    page.set_viewport_size({"width": 1366, "height": 450})
    client.put("tall", "line\n" * 30, keyspace="ledger")
    open_key(page, "tall", "ledger")
    client.put("tall", "newer", keyspace="ledger")
    assert "the key has changed" in save(page)
    expect(page.locator("#key-status")).to_be_in_viewport(timeout=2000)


def test_typed_value_is_not_dropped_in_favour_of_a_touch(page, client):
    client.put("retyped", "old", keyspace="cache")
    open_key(page, "retyped", "cache")
    client.put("retyped", "new", keyspace="cache")
    for field, text in (("#value", "typo"), ("#value", "old"), ("#ttl", "600")):
        page.locator(field).fill(text)
    assert "the key has changed" in save(page)


def test_new_key_can_be_started_while_another_is_being_saved(page, client):
    show_keys(page, "default")
    press(page, "New key")
    page.locator("#name").fill("new1")
    page.locator("#value").fill("one")
    with delayed_save(page):
        press(page, "New key")
        page.locator("#name").fill("new2", timeout=2000)
        page.locator("#value").fill("two")
    assert save(page) == "Saved."
    assert [client.get(key).value for key in ("new1", "new2")] == [b"one", b"two"]


def test_deletion_that_leaves_the_key_keeps_the_draft(page, client):
    client.put("survivor", "stored")
    open_key(page, "survivor")
    page.locator("#value").fill("typed")
    client.put("survivor", "theirs")
    assert "still exists" in delete(page)
    assert page.locator("#value").input_value() == "typed"
