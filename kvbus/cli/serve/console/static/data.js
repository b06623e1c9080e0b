// The page "Data": the list of keys. The selected key is shown by editor.js.

import { request } from "./api.js";
import { byId, html, notice, onClick, render, setOptions } from "./dom.js";
import { closeKey, newKey, openKey, setCluster } from "./editor.js";
import { fromJson, naturalOrder, plural, readable } from "./format.js";

const PAGE_KEYS = 100;
const TYPING_MS = 250;
const [keyspace, coordinator, prefix, list] = ["keyspace", "coordinator", "prefix", "keys"].map(byId);
let listing = null;
let selected = null;
let typing;

const place = () => ({ keyspace: keyspace.value, node: coordinator.value });

const isSelected = (key) => key.join() === selected?.join();

function showList() {
  const { keys, cursor, degraded, error } = listing;
  // Only one key is a tab stop. The arrow keys move within the list.
  const stop = Math.max(0, keys.findIndex(isSelected));
  render(list, keys.map((key, index) => html("li", {},
    html("button", { type: "button", "data-index": index, tabindex: index === stop ? 0 : -1, "aria-current": String(isSelected(key)) }, readable(key)))));
  const summary = keys.length ? `${plural(keys.length, "key")}${cursor ? " so far" : ""}` : "No key has this prefix.";
  render(byId("list-status"),
    error ? notice("bad", error.message) : html("p", { class: "hint" }, summary),
    degraded && notice("warn", "Too few replicas responded, so keys may be missing."));
  byId("more").hidden = !cursor;
}

async function loadMore(mine) {
  if (mine.isLoading) return;
  mine.isLoading = true;
  mine.error = null;
  const found = [];
  try {
    do {
      const query = { prefix: mine.prefix, limit: PAGE_KEYS - found.length, cursor: mine.cursor };
      const page = await request("GET", `v1/kv/${encodeURIComponent(mine.keyspace)}`, { query, node: mine.node });
      found.push(...page.entries.map((entry) => fromJson(entry.key)));
      mine.cursor = page.cursor;
      mine.degraded ||= page.degraded;
    } while (mine.cursor && found.length < PAGE_KEYS && mine === listing);
  } catch (error) {
    mine.error = error;
  }
  mine.isLoading = false;
  mine.keys = [...mine.keys, ...found].sort((one, other) => naturalOrder(readable(one), readable(other)));
  if (mine === listing) showList();
}

function search() {
  clearTimeout(typing);
  listing = { ...place(), prefix: prefix.value, keys: [], cursor: null, degraded: false };
  loadMore(listing);
}

function onWritten(key) {
  selected = key;
  search();
}

/** Opens a key from another page. */
export function reveal(cluster, name, key) {
  fillChoices(cluster);
  [keyspace.value, coordinator.value, prefix.value, selected] = [name, "", "", key];
  location.hash = "#data";
  byId("data-page").hidden = false;
  search();
  openKey({ ...place(), key }, onWritten);
}

function fillChoices(cluster) {
  setCluster(cluster);
  setOptions(keyspace, cluster.keyspaces.map(({ name, mode }) => [name, `${name} (${mode.toUpperCase()})`]));
  setOptions(coordinator, [["", "Automatic"], ...cluster.nodes.map(({ name }) => [name, name])]);
}

export function show(cluster) {
  fillChoices(cluster);
  if (listing?.keyspace !== keyspace.value) search();
}

byId("search").addEventListener("submit", (event) => {
  event.preventDefault();
  search();
});
prefix.addEventListener("input", () => {
  clearTimeout(typing);
  typing = setTimeout(search, TYPING_MS);
});
keyspace.addEventListener("change", () => {
  selected = null;
  closeKey();
  search();
});
coordinator.addEventListener("change", () => {
  if (selected) openKey({ ...place(), key: selected }, onWritten, { takesFocus: false });
  else closeKey();
  search();
});
byId("more").addEventListener("click", () => loadMore(listing));
byId("new-key").addEventListener("click", () => {
  selected = null;
  showList();
  newKey(place(), prefix.value, onWritten);
});
onClick(list, "data-index", (button) => {
  // While a new search is in flight, the buttons still belong to the previous one.
  const key = listing.keys[button.dataset.index];
  if (!key) return;
  selected = key;
  showList();
  openKey({ ...place(), key }, onWritten);
});
list.addEventListener("keydown", (event) => {
  const item = event.target.closest("li");
  const next = { ArrowDown: item?.nextSibling, ArrowUp: item?.previousSibling, Home: list.firstChild, End: list.lastChild }[event.key];
  if (!next) return;
  event.preventDefault();
  next.firstChild.focus();
});
