// The page "Data": the list of keys. The selected key is shown by editor.js.

import { exists, keyRequest, request } from "./api.js";
import { byId, html, notice, onClick, render, setOptions } from "./dom.js";
import { closeKey, editorEvents, isOpen, newKey, openedKey, openKey, setCluster } from "./editor.js";
import { fromBase64, fromJson, fromText, keyLabel, keyText, naturalOrder, plural, toBase64 } from "./format.js";

const [PAGE_KEYS, MAX_PAGE_KEYS] = [100, 1000];
const TYPING_MS = 250;
const [keyspace, coordinator, prefix, list] = ["keyspace", "coordinator", "prefix", "keys"].map(byId);
/** The latest search, and the one whose keys are on the page. They differ until the first reply. */
let listing = null;
let listed = null;
let typing;

const isSelected = (key) => isOpen(listed.keyspace, key);

const entry = (key, decoded) => ({ key, label: keyLabel(key, decoded) });

/** A key with a hash tag decodes like the same key without one, so keys that would look alike stay encoded. */
function labels(entries) {
  const uses = Map.groupBy(entries, ({ label }) => label);
  return entries.map(({ key, label }) => (uses.get(label).length > 1 ? keyText(key) : label));
}

function showList() {
  const { entries, internal, cursor, degraded, error, isLoading } = listed;
  const [keys, texts] = [entries.map(({ key }) => key), labels(entries)];
  // Only one key is a tab stop. The arrow keys move within the list.
  const stop = Math.max(0, keys.findIndex(isSelected));
  render(list, keys.map((key, index) => html("li", {},
    html("button", { type: "button", "data-index": index, tabindex: index === stop ? 0 : -1, "aria-current": String(isSelected(key)) }, texts[index]))));
  const summary = keys.length ? `${plural(keys.length, "key")}${cursor ? " so far" : ""}` : isLoading ? "Loading…" : "No key has this prefix.";
  render(byId("list-status"),
    error ? notice("bad", error.message) : html("p", { class: "hint" }, summary, internal > 0 && ` (${plural(internal, "internal key")} hidden)`),
    degraded && notice("warn", "Too few replicas responded, so keys may be missing."));
  byId("more").hidden = !cursor;
}

/** Looks up the key that equals the prefix, which a scan may reach only after many pages. The scan reports failures. */
async function exactMatch({ keyspace, node, prefix }) {
  const key = fromText(prefix);
  const found = await keyRequest("GET", { keyspace, node, key }).catch(() => null);
  return exists(found) ? [entry(key, found.decoded)] : [];
}

async function loadMore(mine, wanted = PAGE_KEYS) {
  if (mine.isLoading) return;
  mine.isLoading = true;
  mine.error = null;
  const [found, exact] = [[], mine.prefix && !mine.cursor ? exactMatch(mine) : []];
  try {
    do {
      // Small pages would take long to get past many internal keys.
      const limit = mine.internal >= PAGE_KEYS ? MAX_PAGE_KEYS : Math.min(wanted - found.length, MAX_PAGE_KEYS);
      const query = { prefix: mine.prefix, limit, cursor: mine.cursor };
      const page = await request("GET", `console/keys/${encodeURIComponent(mine.keyspace)}`, { query, node: mine.node });
      found.push(...page.entries.map(({ key, decoded }) => entry(fromJson(key), decoded)));
      mine.internal += page.internal;
      mine.cursor = page.cursor;
      mine.degraded ||= page.degraded;
    } while (mine.cursor && found.length < wanted && mine === listing);
  } catch (error) {
    mine.error = error;
  }
  const byKey = new Map([...(await exact), ...mine.entries, ...found].map((each) => [each.key.join(), each]));
  const first = byKey.get(fromText(mine.prefix).join());
  mine.entries = [...byKey.values()].sort((one, other) => (other === first) - (one === first) || naturalOrder(one.label, other.label));
  mine.isLoading = false;
  if (mine !== listing) return;
  listed = mine;
  showList();
}

/** Stores the search and the open key in this tab, so that they survive a reload. The address bar would reveal them. */
function rememberPlace() {
  const key = openedKey();
  sessionStorage.setItem("place", JSON.stringify({ keyspace: keyspace.value, prefix: prefix.value, key: key && toBase64(key) }));
}

function restorePlace(place) {
  if (![...keyspace.options].some(({ value }) => value === place?.keyspace)) return;
  [keyspace.value, prefix.value] = [place.keyspace, place.prefix];
  search();
  if (place.key) openKey(place.keyspace, fromBase64(place.key));
}

/** Lists the first `wanted` keys. */
function search(wanted = PAGE_KEYS) {
  clearTimeout(typing);
  rememberPlace();
  // Internal keys begin with a NUL, which cannot be typed. It is entered in the form in which the page shows it.
  const typed = prefix.value.replace(/^\\u\{00\}/, "\0");
  listing = { keyspace: keyspace.value, node: coordinator.value, prefix: typed, entries: [], internal: 0, cursor: null, degraded: false };
  loadMore(listing, wanted);
  if (listed?.keyspace === listing.keyspace) return;
  listed = listing;
  showList();
}

/** Opens a key from another page. */
export function reveal(cluster, name, key) {
  fillChoices(cluster);
  [keyspace.value, coordinator.value, prefix.value] = [name, "", ""];
  location.hash = "#data";
  byId("data-page").hidden = false;
  search();
  openKey(name, key);
}

/** Returns the keyspaces to offer. If the credentials allow none that exists, the refusals explain that. */
export function offeredKeyspaces(cluster) {
  const allowed = cluster.keyspaces.filter(({ name }) => cluster.allowed_keyspaces?.includes(name));
  return allowed.length ? allowed : cluster.keyspaces;
}

function fillChoices(cluster) {
  setCluster(cluster);
  setOptions(keyspace, offeredKeyspaces(cluster).map(({ name, mode }) => [name, `${name} (${mode.toUpperCase()})`]));
  setOptions(coordinator, [["", "Automatic"], ...cluster.nodes.map(({ name }) => [name, name])]);
}

export function show(cluster) {
  fillChoices(cluster);
  if (!listing) restorePlace(JSON.parse(sessionStorage.getItem("place")));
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
  closeKey();
  search();
});
coordinator.addEventListener("change", () => search());
byId("more").addEventListener("click", () => loadMore(listing));
byId("new-key").addEventListener("click", () => newKey(keyspace.value, prefix.value));
editorEvents.addEventListener("write", () => search(Math.max(PAGE_KEYS, listed.entries.length)));
editorEvents.addEventListener("select", ({ detail: name }) => {
  rememberPlace();
  if (!name || name === keyspace.value) return showList();
  keyspace.value = name;
  search();
});
onClick(list, "data-index", ({ dataset }) => openKey(listed.keyspace, listed.entries[dataset.index].key));
list.addEventListener("keydown", (event) => {
  const item = event.target.closest("li");
  const next = { ArrowDown: item?.nextSibling, ArrowUp: item?.previousSibling, Home: list.firstChild, End: list.lastChild }[event.key];
  if (!next) return;
  event.preventDefault();
  next.firstChild.focus();
});
