"""The web console in headless Chromium, against one real cluster."""

import json
import os
import re
import signal
import sys
from functools import partial
from itertools import product
from urllib.parse import urlsplit

import pytest
from playwright.sync_api import expect

from kvbus.gateway.settings import Address
from tests.live.console.browser import await_update, delayed_reply, open_key, press, show_keys
from tests.live.http_gateway import Http
from tests.live.local_cluster import run_kvbus
from tests.live.polling import wait_for
from tests.programs import output_of
from tests.tidy.tree import CHECKOUT

RED = "rgb(220, 47, 62)"


def tab_to(page, selector):
    for _ in range(25):
        page.keyboard.press("Tab")
        if page.evaluate("selector => document.activeElement.matches(selector)", selector):
            return
    raise AssertionError(f"Tab does not reach {selector}")


def test_load_and_size_of_each_keyspace_are_shown(page, client):
    client.put("large", os.urandom(5000), keyspace="ledger")
    row = page.locator("#loads tr", has_text="ledger")
    expect(row.locator("td").first).to_have_text(re.compile(r"\d+"))
    expect(row.locator("td").nth(-3)).to_have_text(re.compile(r"^[\d.]+ KiB"))
    client.delete("large", keyspace="ledger")


def test_requests_without_the_token_are_refused(page, url, client):
    parts = urlsplit(url)
    http, token = Http(Address(parts.hostname, parts.port)), parts.fragment.removeprefix("token=")
    for line in (
        "GET /console/cluster",
        "GET /console/keys/default",
        "GET /console/key/default?key=locked",
        "PUT /console/key/default?key=locked",
        "PATCH /console/key/default?key=locked&ttl_ms=1",
        "DELETE /console/key/default?key=locked",
        "POST /console/partition?sides=n1",
        "POST /console/heal",
    ):
        assert http(*line.split()).failure == (401, "unauthenticated")
        assert http(*line.split(), authorization=f"Bearer {token[:-1]}").status == 401
        assert http(*line.split(), authorization=f"Bearer {token}", origin="http://a.example").status == 403
    assert client.get("locked").values == []
    assert "script-src 'self';" in http("GET", "/").headers["Content-Security-Policy"]
    assert token not in page.url
    page.evaluate("sessionStorage.clear()")
    expect(page.get_by_role("alert")).to_contain_text("needs a token")
    expect(page.locator("#nodes")).to_be_hidden()


def test_outdated_token_has_its_own_message_and_the_new_url_keeps_a_draft(page, url, client):
    client.put("locked out", "stored")
    open_key(page, "locked out")
    page.locator("#value").fill("typed")
    page.goto(f"{url}-old")
    expect(page.get_by_role("alert")).to_contain_text("token")
    assert "outdated" in page.get_by_role("alert").inner_text()
    page.goto(url)
    page.get_by_role("link", name="Data").click()
    expect(page.locator("#value")).to_have_value("typed")


def test_key_that_equals_the_prefix_comes_first_and_only_once(page, client):
    client.put_many({f"user/{number}": "" for number in range(2000)}, keyspace="cache")
    show_keys(page, "cache", "user/1")
    rows = page.locator("#keys button")
    expect(rows.last).to_have_text(re.compile(r"user/1\d+"))
    expect(rows.filter(has_not_text="user/1")).to_have_count(0)
    assert rows.first.inner_text() == "user/1"
    while page.locator("#more").is_visible():
        before = page.locator("#list-status").inner_text()
        press(page, "Load more")
        expect(page.locator("#list-status")).not_to_have_text(before)
    assert (rows.count(), rows.first.inner_text()) == (1111, "user/1")


def test_listed_key_opens_while_a_search_is_in_flight_but_not_in_another_keyspace(page, client):
    client.put("listed", "1")
    show_keys(page, "default")
    expect(page.locator("#keys")).to_contain_text("listed")
    with delayed_reply(page, "GET", "/console/keys/default", partial(press, page, "Search")):
        press(page, "listed")
        expect(page.locator("#value")).to_have_value("1")
    with delayed_reply(page, "GET", "/console/keys/stock", partial(show_keys, page, "stock")):
        assert page.locator("#keys button").count() == 0
        show_keys(page, "default")
    await_update(page)
    expect(page.locator("#keys")).to_contain_text("listed")


def test_keys_that_differ_only_in_their_spaces_look_different(page, client):
    client.put_many(dict.fromkeys(["gap a", "gap a ", "gap a  ", "gap\N{NO-BREAK SPACE}a"], ""), keyspace="stock")
    show_keys(page, "stock", "gap")
    expect(page.locator("#keys button")).to_have_count(4)
    labels = {"gap a", r"gap a\u{20}", r"gap a\u{20}\u{20}", r"gap\u{a0}a"}
    assert set(page.locator("#keys button").all_inner_texts()) == labels


def test_markup_in_keys_and_values_stays_text(page, client):
    key, values = "<script>alert(1)</script>", ["<img src=x onerror=alert(2)>", "</textarea><h1>x"]
    for value in values:
        client.put(key, value, ctx=b"", w=3)
    open_key(page, key)
    expect(page.locator("#key-name")).to_have_text(key)
    assert sorted(page.locator("#siblings pre").all_inner_texts()) == sorted(values)
    press(page, "Delete")
    expect(page.locator("#confirm-key")).to_have_text(key)
    assert page.locator("body script, main img, h1").count() == 0


@pytest.mark.parametrize(
    ("key", "shown", "value"),
    [(b"\xff/&#", r"\xff/&#", b"\xfe\0"), (b"..", "..", b"a\r\n"), (b"a\n", r"a\u{0a}", b"\xef\xbb\xbfa")],
)
def test_saving_keeps_unusual_bytes_and_the_ttl(page, client, key, shown, value):
    before = client.put(key, value, ttl_ms=900_000).ctx
    open_key(page, shown)
    press(page, "Save")
    expect(page.locator("#key-status")).to_contain_text("Saved")
    after = client.get(key, with_ttl=True)
    assert (after.value, after.ctx != before, 0 < after.ttl_ms <= 900_000) == (value, True, True)


@pytest.mark.parametrize("keyspace", ["default", "ledger"])
def test_saving_keeps_a_later_ttl_unless_the_field_was_edited(page, client, keyspace):
    client.put("token", "1", keyspace=keyspace)
    open_key(page, "token", keyspace)
    client.touch("token", 600_000, keyspace=keyspace)
    press(page, "Save")
    expect(page.locator("#key-facts")).to_contain_text("expires in")
    assert 500_000 < client.get("token", with_ttl=True, keyspace=keyspace).ttl_ms <= 600_000
    page.locator("#ttl").fill("")
    press(page, "Save")
    expect(page.locator("#key-facts")).to_contain_text("no expiry")


def test_map_is_shown_as_text_and_a_new_key_does_not_replace_it(page, client):
    client.set_fields("user", {"<b>city": "Oslo"}, keyspace="shop")
    open_key(page, "user", "shop")
    expect(page.locator("#collection td")).to_have_text(["<b>city", "Oslo"])
    expect(page.locator("#save")).to_be_hidden()
    press(page, "New key")
    page.locator("#name").fill("user")
    press(page, "Save")
    expect(page.locator("#key-status")).to_contain_text("exists already")
    assert client.fields("user", keyspace="shop") == {b"<b>city": b"Oslo"}


def test_buttons_of_a_large_set_stay_in_view(page, client, tmp_path):
    client.add("crowd", *(f"member {number}" for number in range(20_000)), keyspace="shop")
    open_key(page, "crowd", "shop")
    expect(page.locator("#collection caption")).to_have_text("Set of 20,000 members")
    expect(page.locator("#delete")).to_be_in_viewport(ratio=1)
    page.screenshot(path=tmp_path / "set.png")


def test_faults_page_shows_a_map_and_does_not_replace_it(page, client, tmp_path):
    client.set_fields("profile", {"city": "Oslo"}, keyspace="shop")
    page.get_by_role("link", name="Faults").click()
    page.locator("#demo-key").fill("profile")
    page.locator("#demo-ap").select_option("shop")
    written, read = (page.locator('form.side-a [data-mode="ap"] dd').nth(index) for index in range(2))
    expect(read).to_have_text(re.compile("map|no value"))
    assert read.inner_text() == "map of 1 field"
    press(page, "Write on A")
    expect(written).to_have_text(re.compile("refused.*wrong type"))
    page.screenshot(path=tmp_path / "map.png")
    assert client.fields("profile", keyspace="shop") == {b"city": b"Oslo"}


def write_feature_flags(client):
    """Write flags and their audit history in transactions that store their results."""
    flags = client.collection("flag/", hash_tag=True, keyspace="app")
    audit = client.collection("audit/", hash_tag=True, keyspace="app")
    for tenant, name, version in product(("acme-industries", "globex"), ("new checkout", "dark mode"), (1, 2, 3)):
        flag = {"enabled": True, "percent": 25 * version, "rules": {"country": ["DE", "NO"], "plan": []}}

        def change(transaction, key=(tenant, name), version=version, flag=flag):
            flags.within(transaction).put(key, flag)
            audit.within(transaction).put((*key, version), {"by": "ann", "flag": flag})
            return version

        client.transact(change, id=f"{name} {version}", result_type=int, keyspace="app")


def test_the_first_screen_shows_an_applications_keys_and_no_two_look_alike(page, client, tmp_path):
    write_feature_flags(client)
    open_key(page, 'audit/ ("acme-industries", "new checkout", 2)', "app")
    page.screenshot(path=tmp_path / "data.png")
    rows = page.locator("#keys button")
    expect(page.locator("#list-status")).to_have_text("16 keys (12 internal keys hidden)")
    expect(rows.first).to_have_text('audit/ ("acme-industries", "dark mode", 1)')
    expect(rows.first).to_be_in_viewport()
    assert len(set(rows.all_inner_texts())) == 16
    assert rows.evaluate_all("rows => rows.every(row => row.scrollWidth <= row.clientWidth)")
    expect(page.locator("#key-name")).to_have_text('audit/ ("acme-industries", "new checkout", 2)')
    expect(page.locator("#key-facts")).to_contain_text("audit/{acme-industries}#new%20checkout#%d")
    stored = client.collection("audit/", hash_tag=True, keyspace="app").get(("acme-industries", "new checkout", 2))
    expect(page.locator("#value")).to_have_value(json.dumps(stored, indent=2))
    assert page.locator("#value").evaluate("area => area.scrollHeight <= area.clientHeight")
    page.locator("#prefix").fill(r"\u{00}")
    expect(page.locator("#list-status")).to_have_text("12 keys")


def test_the_first_screen_shows_all_data_of_the_feature_flags_example(page, nodes, tmp_path):
    program = (CHECKOUT / "examples/feature_flags.py").read_text(encoding="utf-8")
    cluster_url = f"kvbus://{nodes.addresses[0].removeprefix('tcp://')}/example"
    program, count = re.subn(r'(?m)^URL = ".*"$', f'URL = "{cluster_url}"', program)
    assert count == 1
    output_of(sys.executable, "-c", program)
    open_key(page, 'flag/ ("acme", "new checkout")', "example")
    page.screenshot(path=tmp_path / "example.png")
    rows = page.locator("#keys button")
    assert rows.all_inner_texts() == [
        *(f'audit/ ("acme", "new checkout", {version})' for version in (1, 2)),
        'flag/ ("acme", "new checkout")',
        *(f'order/ ("acme", {number})' for number in range(6)),
    ]
    expect(rows.last).to_be_in_viewport()
    flag = {"is_enabled": True, "author": "ben", "version": 2}
    expect(page.locator("#value")).to_have_value(json.dumps(flag, indent=2))


def test_decoded_keys_stay_text_and_are_never_cut_or_alike(page, client):
    for hash_tag in (False, True):
        client.collection("parts/", hash_tag=hash_tag).put(("same",), 1)
    client.collection("parts/").put(("<img src=x>\u202e", "long" * 60), 1)
    label = rf'parts/ ("<img src=x>\u{{202e}}", "{"long" * 60}")'
    open_key(page, label)
    rows = page.locator("#keys button", has_text="parts/")
    assert sorted(rows.all_inner_texts()) == [label, "parts/same#", "parts/{same}#"]
    assert rows.evaluate_all("rows => rows.every(row => row.scrollWidth <= row.clientWidth)")
    assert page.locator("main img").count() == 0


@pytest.mark.parametrize(
    "stored",
    [
        r'{"on":true,"id":12345678901234567890123,"share":1.0,"text":"a, \"b\": {\u00e9}","none":{}}',
        '{"on": true, "list": [1, []]}',
        '{\n\t"on": true\n}',
    ],
)
def test_saving_json_changes_only_what_was_edited(page, client, stored):
    client.put("layout", stored)
    open_key(page, "layout")
    shown = page.locator("#value").input_value()
    assert '"on": true' in shown.splitlines()[1]
    page.locator("#value").fill(shown.replace("true", "false"))
    press(page, "Save")
    expect(page.locator("#key-status")).to_contain_text("Saved")
    assert client.get("layout").value == stored.replace("true", "false").encode()


def test_invalid_json_replaces_valid_json_only_after_a_warning(page, client):
    client.put("flag", '{"on":true}', keyspace="ledger")
    open_key(page, "flag", "ledger")
    page.locator("#value").fill('{"on": False}')
    press(page, "Save")
    expect(page.get_by_role("dialog")).to_contain_text("invalid JSON")
    press(page, "Keep editing")
    assert client.get("flag", keyspace="ledger").value == b'{"on":true}'
    press(page, "Save")
    press(page, "Save anyway")
    expect(page.locator("#key-status")).to_contain_text("Saved")
    assert client.get("flag", keyspace="ledger").value == b'{"on": False}'


def test_keyboard_alone_creates_finds_and_deletes_a_key(page, client):
    client.put("typed/1", "first")
    keyboard = page.keyboard
    for selector in ('a[href="#data"]', "#new-key"):
        tab_to(page, selector)
        keyboard.press("Enter")
        expect(page.locator("#keys")).to_contain_text("typed/1")
    keyboard.type("typed/2")
    keyboard.press("Tab")
    keyboard.type("second")
    tab_to(page, "#save")
    keyboard.press("Enter")
    expect(page.locator("#key-status")).to_contain_text("Saved")
    assert client.get("typed/2").value == b"second"
    tab_to(page, "#prefix")
    keyboard.type("typed/")
    expect(page.locator("#keys button")).to_have_text(["typed/1", "typed/2"])
    tab_to(page, "#keys button")
    keyboard.press("ArrowUp")
    keyboard.press("Enter")
    expect(page.locator("#value")).to_have_value("first")
    tab_to(page, "#delete")
    keyboard.press("Enter")
    # The browser reports a closed dialog only with its next frame, which comes before any person's next key.
    page.locator("#confirm").evaluate("dialog => { dialog.onclose = () => dialog.classList.add('was-closed'); }")
    keyboard.press("Escape")
    expect(page.locator("#confirm.was-closed")).to_be_attached()
    keyboard.press("Enter")
    assert client.get("typed/1").value == b"first"
    tab_to(page, "dialog .danger")
    keyboard.press("Enter")
    expect(page.locator("#keys button")).to_have_text(["typed/2"])
    tab_to(page, 'a[href="#faults"]')
    keyboard.press("Enter")
    expect(page.locator("#sides")).to_be_visible()
    tab_to(page, '#sides [data-node="n2"]')
    keyboard.press("Enter")
    # The focus must survive the next update of the page.
    page.wait_for_event("response", lambda response: "/console/cluster" in response.url)
    expect(page.get_by_role("button", name="n2, on side B")).to_be_focused()


def test_pages_fit_a_phone(page):
    page.set_viewport_size({"width": 400, "height": 800})
    for name in ("Data", "Faults", "Cluster"):
        page.get_by_role("link", name=name).click()
        expect(page.get_by_role("region", name=name)).to_be_visible()
        assert page.evaluate("document.documentElement.scrollWidth") == 400


def test_partition_by_clicking_produces_siblings_that_can_be_resolved(page, client):
    page.get_by_role("link", name="Faults").click()
    for name in ("n3", "n1"):
        page.locator(f'#fault-ring [data-node="{name}"]').click()
    press(page, "Partition")
    expect(page.locator("#active-faults")).to_contain_text("n2,n3 | n1")
    expect(page.locator("#fault-ring .broken")).to_have_count(2)
    expect(page.locator('form.side-b [data-mode="cp"]')).to_contain_text("no quorum")
    expect(page.locator('form.side-a [data-mode="cp"]')).to_contain_text("no value")
    press(page, "Write on A")
    press(page, "Write on B")
    for side, mode, outcome in (
        ("a", "ap", "stored.*beer"),
        ("b", "ap", "stored.*crisps"),
        ("a", "cp", "stored.*beer"),
        ("b", "cp", "refused.*refused"),
    ):
        expect(page.locator(f'form.side-{side} [data-mode="{mode}"]')).to_contain_text(re.compile(outcome))
    press(page, "Heal")
    for side in "ab":
        expect(page.locator(f'form.side-{side} [data-mode="ap"] code')).to_have_count(2)
    press(page, "Resolve in Data")
    expect(page.locator("#siblings pre")).to_have_count(2)
    page.locator("#value").fill("beer, crisps")
    press(page, "Resolve siblings")
    expect(page.locator("#key-status")).to_contain_text("Saved")
    assert client.get("console/cart", r=3).values == [b"beer, crisps"]
    assert client.get("console/cart", keyspace="ledger").value == b"beer"


def test_raft_leaders_are_counted_beside_an_isolated_node(page, nodes, tmp_path):
    tile = page.locator(".tile", has_text="Raft leaders")
    expect(tile).to_contain_text(re.compile(r"(\d+) of \1"))
    groups = int(tile.locator("b").inner_text())
    assert run_kvbus("partition", "n1,n2 | n3", "--dir", str(nodes.folder)).returncode == 0
    try:
        wait_for(lambda: nodes.stats("n3")["cp_groups_without_leader"] == groups, seconds=30)
        await_update(page)
        expect(tile).to_contain_text(f"{groups} of {groups}")
        expect(page.locator("#ring .badge").first).to_be_visible()
        page.screenshot(path=tmp_path / "leaders.png")
        # Any node's report may be the latest one. The pause makes it that of n3, which knows no leader.
        for name in ("n1", "n2"):
            nodes.signal(name, signal.SIGSTOP)
        for _ in range(2):
            await_update(page)
        assert tile.count() == 1
    finally:
        for name in ("n1", "n2"):
            nodes.signal(name, signal.SIGCONT)
        assert run_kvbus("heal", "--dir", str(nodes.folder)).returncode == 0
    nodes.wait_until_whole()


def test_raft_groups_without_any_leader_are_counted(page, nodes):
    try:
        for name in ("n2", "n3"):
            nodes.kill(name)
        expect(page.locator(".tile").last).to_contain_text(re.compile(r"Raft leaders0 of \d+"))
    finally:
        nodes.launch("n2")
        nodes.restore()


def test_killed_node_turns_red_within_ten_seconds(page, nodes):
    marker = page.locator('#ring [data-node="n1"] > circle')
    expect(marker).not_to_have_css("fill", RED)
    nodes.kill("n1")
    expect(marker).to_have_css("fill", RED, timeout=10_000)
    expect(page.locator("#findings")).to_contain_text(re.compile("n1 .*does not answer"))
    nodes.start("n1")
    expect(marker).not_to_have_css("fill", RED)
