// The view of one key: its version and replicas, its siblings, and the form that edits it.

import { keyRequest, writeFailure } from "./api.js";
import { byId, html, notice, onClick, render } from "./dom.js";
import { duration, fromBase64, fromJson, fromText, keyLabel, plural, readable, size, toBase64, toText } from "./format.js";
import { indented, jsonError, laidOutLike } from "./json.js";
import { colour } from "./ring.js";

const [MIN_ROWS, MAX_ROWS] = [7, 20];
const [form, title, name, value, encoding, ttl] = ["editor", "key-name", "name", "value", "encoding", "ttl"].map(byId);
let cluster;
/** The open key: {place, onWritten, found, isBusy}. A new key has no `place.key`, and `found` is the last read. */
let current = null;
/** The stored value that the form's TTL was taken from. It is undefined once the user has edited the TTL. */
let ttlSource;
/** The text that the form's value was taken from, before it was indented. */
let textSource = "";

export function setCluster(latest) {
  cluster = latest;
}

const say = (...notices) => render(byId("key-status"), notices);

const fact = (term, ...content) => html("div", {}, html("dt", {}, term), html("dd", {}, content));

const chip = (node, detail) =>
  html("span", { class: "chip" }, html("i", { class: `swatch ${colour(cluster, node)}` }), node, detail && html("small", {}, detail));

const lifetime = (ms) => (ms == null ? "no expiry" : `expires in ${duration(ms)}`);

const isCollection = (found) => Boolean(found?.members || found?.fields);

const exists = (found) => isCollection(found) || found?.values.length > 0;

const shown = (data) => readable(typeof data === "string" ? fromText(indented(data)) : fromJson(data), { keepLines: true });

const label = ({ place, found }) => keyLabel(place.key, found?.decoded);

/** Shows a set or a map. After concurrent writes of different types, a key may have a plain value as well. */
function collection({ values, members = [], fields = [] }) {
  const part = (heading, rows) => rows.length > 0 &&
    html("table", {}, html("caption", {}, heading), html("tbody", {}, rows.map((cells) =>
      html("tr", {}, cells.map((data) => html("td", { class: "text" }, shown(data)))))));
  return [
    part("Value", values.map((data) => [data])),
    part(`Set of ${plural(members.length, "member")}`, members.map((data) => [data])),
    part(`Map of ${plural(fields.length, "field")}`, fields),
  ];
}

function facts(found) {
  const isSingle = found.values.length === 1 && !isCollection(found);
  return html("dl", { class: "facts" },
    fact(`Replicas of partition ${found.partition}`, found.replicas.map(({ node, role }) => chip(node, role))),
    found.clock.length > 0 && fact("Vector clock", found.clock.map(([node, writes]) => chip(node, String(writes)))),
    found.rev !== null && fact("Revision", found.rev),
    (isSingle || isCollection(found)) && fact("TTL", lifetime(found.ttls_ms[0])),
    isSingle && fact("Size", size(fromJson(found.values[0]).length)),
    found.decoded && fact("Stored key", html("span", { class: "text" }, readable(current.place.key))));
}

const sibling = (data, index) =>
  html("li", {},
    html("pre", { class: "text" }, shown(data)),
    html("div", {},
      html("small", {}, lifetime(current.found.ttls_ms[index])),
      html("button", { type: "button", "data-sibling": index, "aria-label": `Use sibling ${index + 1}` }, "Use this")));

/** Returns the bytes as text if a text area would keep them unchanged. It would alter carriage returns. */
function editable(bytes) {
  const text = toText(bytes);
  return text === null || /[\r\0]/.test(text) ? null : text;
}

function showText(text) {
  textSource = text;
  value.value = indented(text);
  value.rows = Math.min(Math.max(value.value.split("\n").length, MIN_ROWS), MAX_ROWS);
}

function edit(data, ttlMs) {
  const bytes = fromJson(data ?? "");
  ttlSource = data;
  const text = editable(bytes);
  encoding.value = text === null ? "base64" : "text";
  showText(text ?? toBase64(bytes));
  ttl.value = ttlMs == null ? "" : Math.ceil(ttlMs / 1000);
}

function decoded(as) {
  try {
    return as === "text" ? fromText(laidOutLike(textSource, value.value)) : fromBase64(value.value);
  } catch {
    throw new Error("the value is not valid Base64");
  }
}

function draw() {
  const found = current?.found;
  const isNew = Boolean(current && !current.place.key);
  const hasSiblings = found?.values.length > 1;
  byId("no-key").hidden = Boolean(current);
  title.hidden = byId("key-actions").hidden = !current;
  form.hidden = byId("save").hidden = (!isNew && !found) || isCollection(found);
  byId("name-field").hidden = !isNew;
  byId("reload").hidden = isNew;
  byId("delete").hidden = !exists(found);
  name.required = isNew;
  title.classList.toggle("text", !isNew);
  render(title, isNew ? "New key" : current && label(current));
  render(byId("save"), hasSiblings ? "Resolve siblings" : "Save");
  render(byId("value-label"), hasSiblings ? "Merged value" : "Value");
  render(byId("key-facts"), found && facts(found));
  render(byId("collection"), isCollection(found) && collection(found));
  render(byId("siblings"), hasSiblings && [
    notice("warn", `This key has ${found.values.length} siblings from concurrent writes. Choose one or merge them below.`),
    html("ul", { class: "siblings", "aria-label": "Siblings" }, found.values.map(sibling)),
  ]);
}

async function load(mine, ...notices) {
  try {
    const found = await keyRequest("GET", mine.place);
    if (mine !== current) return;
    mine.found = found;
    edit(found.values[0], found.ttls_ms[0]);
    say(notices,
      !exists(found) && !notices.length && notice("info", "This key does not exist."),
      found.degraded && notice("warn", "Too few replicas responded, so this value may be stale."));
    draw();
  } catch (error) {
    if (mine === current) say(notices, notice("bad", `The key cannot be read: ${error.message}.`));
  }
}

function open(opened) {
  current = opened;
  say();
  draw();
}

export const closeKey = () => open(null);

/** Shows a key. `onWritten` is called with the key after each change. */
export function openKey(place, onWritten, { takesFocus = true } = {}) {
  open({ place, onWritten });
  if (takesFocus) title.focus();
  load(current);
}

export function newKey(place, prefix, onWritten) {
  open({ place, onWritten });
  edit(undefined, null);
  name.value = prefix;
  name.focus();
}

/** Runs a write, which returns null if the user cancels it, and shows its outcome. After a failure, the form keeps what the user has typed. */
async function change(done, write) {
  const mine = current;
  if (mine.isBusy) return;
  mine.isBusy = true;
  try {
    const written = await write(mine);
    if (!written) return;
    const { degraded } = written;
    mine.onWritten(mine.place.key);
    await load(mine, notice(degraded ? "warn" : "good", degraded ? `${done} on fewer replicas than the keyspace asks for.` : `${done}.`));
    if (mine === current && !document.activeElement.checkVisibility()) title.focus();
  } catch (error) {
    say(notice("bad", error.code === "conflict" ? "Nothing was written, because the key has changed. Copy your text, then reload the key." : writeFailure(error)));
  } finally {
    mine.isBusy = false;
  }
}

/** Opens a dialog, and resolves to whether the user has confirmed it. */
function confirmed(dialog) {
  dialog.returnValue = "";
  dialog.showModal();
  return new Promise((resolve) => dialog.addEventListener("close", () => resolve(dialog.returnValue !== ""), { once: true }));
}

/** Asks before `body` replaces JSON with something else, which the application could no longer read. */
async function mayReplace(values, body) {
  const error = jsonError(toText(body));
  if (!error || values.every((data) => jsonError(toText(fromJson(data))))) return true;
  render(byId("json-error"), error);
  return confirmed(byId("confirm-json"));
}

/** Reads a key before a write. A failure is thrown as a plain error, because it leaves no doubt that nothing was written. */
const readBeforeWrite = (place) => keyRequest("GET", place).catch((error) => Promise.reject(new Error(error.message)));

/** Returns the TTL to write. An unedited field may be outdated, and a new TTL does not change the key's ETag. */
async function ttlToSave(place) {
  const [source, typed] = [ttlSource, ttl.value ? Math.ceil(ttl.valueAsNumber * 1000) : null];
  if (source === undefined) return typed;
  const { values, ttls_ms } = await readBeforeWrite(place);
  const index = values.length === 1 ? 0 : values.findIndex((data) => JSON.stringify(data) === JSON.stringify(source));
  return index < 0 ? typed : ttls_ms[index] == null ? null : Math.max(1, ttls_ms[index]);
}

ttl.addEventListener("input", () => (ttlSource = undefined));
form.addEventListener("submit", (event) => {
  event.preventDefault();
  change("Saved", async (mine) => {
    const body = decoded(encoding.value);
    if (!(await mayReplace(mine.found?.values ?? [], body))) return null;
    const place = { key: fromText(name.value), ...mine.place };
    const ttl_ms = await ttlToSave(place);
    const found = mine.found ?? (await readBeforeWrite(place));
    if (!mine.found && exists(found)) throw new Error("this key exists already; open it from the list");
    const written = await keyRequest("PUT", place, { body, ttl_ms, etag: found.etag });
    mine.place = place;
    return written;
  });
});
encoding.addEventListener("change", () => {
  const previous = encoding.value === "text" ? "base64" : "text";
  try {
    const bytes = decoded(previous);
    const converted = previous === "text" ? toBase64(bytes) : editable(bytes);
    if (converted === null) throw new Error("the value is not plain text");
    showText(converted);
  } catch (error) {
    encoding.value = previous;
    say(notice("warn", `The encoding stays Base64, because ${error.message}.`));
  }
});
onClick(byId("siblings"), "data-sibling", ({ dataset: { sibling: index } }) => {
  edit(current.found.values[index], current.found.ttls_ms[index]);
  value.focus();
});
byId("reload").addEventListener("click", () => load(current));
byId("delete").addEventListener("click", async () => {
  render(byId("confirm-key"), label(current));
  if (await confirmed(byId("confirm"))) change("Deleted", ({ place, found }) => keyRequest("DELETE", place, { etag: found.etag }));
});
