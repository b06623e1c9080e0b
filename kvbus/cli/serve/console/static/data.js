// The page "Data": the list of keys. The selected key is shown by editor.js.

import { request } from "./api.js";
import { byId, html, notice, onClick, render, setOptions } from "./dom.js";
import { closeKey, newKey, openKey, setCluster } from "./editor.js";
import { fromJson, keyLabel, naturalOrder, plural, readable } from "./format.js";

const [PAGE_KEYS, MAX_PAGE_KEYS] = [100, 1000];
const TYPING_MS = 250;
const [keyspace, coordinator, prefix, list] = ["keyspace", "coordinator", "prefix", "keys"].map(byId);
let listing = null;
let selected = null;
let typing;

const place = () => ({ keyspace: keyspace.value, node: coordinator.value });

const isSelected = (key) => key.join() === selected?.join();

/** A key with a hash tag decodes like the same key without one, so keys that would look alike stay encoded. */
function labels(entries) {
  const uses = Map.groupBy(entries, ({ label }) => label);
  return entries.map(({ key, label }) => (uses.get(label).length > 1 ? readable(key) : label));
}

function showList() {
  const { entries, internal, cursor, degraded, error } = listing;
  const [keys, texts] = [entries.map(({ key }) => key), labels(entries)];
  // Only one key is a tab stop. The arrow keys move within the list.
  const stop = Math.max(0, keys.findIndex(isSelected));
  render(list, keys.map((key, index) => html("li", {},
    html("button", { type: "button", "data-index": index, tabindex: index === stop ? 0 : -1, "aria-current": String(isSelected(key)) }, texts[index]))));
  const summary = keys.length ? `${plural(keys.length, "key")}${cursor ? " so far" : ""}` : "No key has this prefix.";
  render(byId("list-status"),
    error ? notice("bad", error.message) : html("p", { class: "hint" }, summary, internal > 0 && ` (${plural(internal, "internal key")} hidden)`),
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
      // Small pages would take long to get past many internal keys.
      const limit = mine.internal >= PAGE_KEYS ? MAX_PAGE_KEYS : PAGE_KEYS - found.length;
      const query = { prefix: mine.prefix, limit, cursor: mine.cursor };
      const page = await request("GET", `console/keys/${encodeURIComponent(mine.keyspace)}`, { query, node: mine.node });
      found.push(...page.entries.map(({ key, decoded }) => ({ key: fromJson(key), label: keyLabel(fromJson(key), decoded) })));
      mine.internal += page.internal;
      mine.cursor = page.cursor;
      mine.degraded ||= page.degraded;
    } while (mine.cursor && found.length < PAGE_KEYS && mine === listing);
  } catch (error) {
    mine.error = error;
  }
  mine.isLoading = false;
  mine.entries = [...mine.entries, ...found].sort((one, other) => naturalOrder(one.label, other.label));
  if (mine === listing) showList();
}

function search() {
  clearTimeout(typing);
  // Internal keys begin with a NUL, which cannot be typed. It is entered in the form in which the page shows it.
  const typed = prefix.value.replace(/^\\u\{00\}/, "\0");
  listing = { ...place(), prefix: typed, entries: [], internal: 0, cursor: null, degraded: false };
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
  // If the credentials allow no existing keyspace, the refusal of the listing explains that.
  const allowed = cluster.keyspaces.filter(({ name }) => cluster.allowed_keyspaces?.includes(name));
  setOptions(keyspace, (allowed.length ? allowed : cluster.keyspaces).map(({ name, mode }) => [name, `${name} (${mode.toUpperCase()})`]));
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
  const key = listing.entries[button.dataset.index]?.key;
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
