// The view of one key: its version and replicas, its siblings, and the form that edits it. key_edit.js has the state.

import { exists, isCollection } from "./api.js";
import { byId, html, notice, onClick, render } from "./dom.js";
import { duration, fromJson, fromText, keyText, plural, readable, size, toText } from "./format.js";
import { indented, jsonError } from "./json.js";
import { KeyEdit } from "./key_edit.js";
import { colour } from "./ring.js";

const [MIN_ROWS, MAX_ROWS] = [7, 20];
const FIELDS = ["name", "value", "encoding", "ttl"];
const [form, title, coordinator] = ["editor", "key-name", "coordinator"].map(byId);
let cluster;
/** The open key, or null. */
let current = null;
/** The other keys that have a draft, a write in flight, or a warning that the user has not seen. */
let waiting = [];
/** The read whose values are on the page. They can be large, so they are drawn only once. */
let drawn;

/** Reports the events "select", when another key or none is opened, and "write". */
export const editorEvents = new EventTarget();

/** The stored form of the open key, if there is one. */
export const openedKey = () => current?.key;

export const isOpen = (keyspace, key) => current !== null && isEditOf(current, keyspace, key);

const isEditOf = (edit, keyspace, key) => edit.keyspace === keyspace && edit.key?.join() === key?.join();

const isUnsaved = (edit) => edit.hasDraft || edit.isWriting;

const settingsOf = (edit) => cluster.keyspaces.find(({ name }) => name === edit.keyspace);

const fact = (term, ...content) => html("div", {}, html("dt", {}, term), html("dd", {}, content));

const chip = (node, detail) =>
  html("span", { class: "chip" }, html("i", { class: `swatch ${colour(cluster, node)}` }), node, detail && html("small", {}, detail));

const lifetime = (ms) => (ms === null ? "no expiry" : ms > 0 ? `expires in ${duration(ms)}` : "expired, unless it was renewed");

const shown = (data) => readable(typeof data === "string" ? fromText(indented(data)) : fromJson(data), { keepLines: true });

/** Shows a set or a map. After concurrent writes of different types, a key may have a plain value as well. */
function collection({ values, members = [], fields = [] }) {
  const part = (heading, rows) => rows.length > 0 &&
    html("table", {}, html("caption", {}, heading), html("tbody", {}, rows.map((cells) =>
      html("tr", {}, cells.map((data) => html("td", { class: "text" }, shown(data)))))));
  return html("div", { tabindex: 0, role: "group", "aria-label": "Contents" },
    part("Value", values.map((data) => [data])),
    part(`Set of ${plural(members.length, "member")}`, members.map((data) => [data])),
    part(`Map of ${plural(fields.length, "field")}`, fields));
}

function facts(found) {
  const isSingle = found.values.length === 1 && !isCollection(found);
  return html("dl", { class: "facts" },
    fact(`Replicas of partition ${found.partition}`, found.replicas.map(({ node, role }) => chip(node, role))),
    found.clock.length > 0 && fact("Vector clock", found.clock.map(([node, writes]) => chip(node, String(writes)))),
    found.rev !== null && fact("Revision", found.rev),
    (isSingle || isCollection(found)) && fact("TTL", html("span", { "data-ttl": 0 })),
    isSingle && fact("Size", size(fromJson(found.values[0]).length)),
    found.decoded && fact("Stored key", html("span", { class: "text" }, keyText(current.key))));
}

const sibling = (data, index) =>
  html("li", {},
    html("pre", { class: "text" }, shown(data)),
    html("div", {},
      html("small", { "data-ttl": index }),
      html("button", { type: "button", "data-sibling": index, "aria-label": `Use sibling ${index + 1}` }, "Use this")));

function drawStored(found) {
  render(byId("key-facts"), found && facts(found));
  render(byId("collection"), isCollection(found) && collection(found));
  render(byId("siblings"), found?.values.length > 1 && [
    notice("warn", `This key has ${found.values.length} siblings from concurrent writes. Choose one or merge them below.`),
    html("ul", { class: "siblings", "aria-label": "Siblings" }, found.values.map(sibling)),
  ]);
}

const writeStatus = ({ isWriting, outcome }) => (isWriting ? notice("info", "The write is in progress.") : outcome && notice(...outcome));

function status({ found, outcome, readError, isWriting }) {
  return [
    writeStatus(current),
    readError && notice("bad", `The key cannot be read: ${readError.message}.`),
    found && !exists(found) && !outcome && !isWriting && notice("info", "This key does not exist."),
    found?.degraded && notice("warn", "Too few replicas responded, so this value may be stale."),
  ];
}

function waitingKey(edit, index) {
  const [name, isDropped] = [edit.key ? edit.label : `${edit.label} ${edit.form.name}`, !settingsOf(edit)];
  const button = (action, text) => html("button", { type: "button", [action]: index, "aria-label": `${text} ${name}` }, text);
  return html("li", {},
    html("div", {},
      html("span", {}, html("b", { class: "text" }, name), html("small", {}, `in ${edit.keyspace}${edit.hasDraft ? ", not saved" : ""}`)),
      !isDropped && button("data-open", "Open"),
      !edit.isWriting && button("data-discard", edit.hasDraft ? "Discard" : "Dismiss")),
    writeStatus(edit),
    isDropped && notice("warn", `The keyspace ${edit.keyspace} has been dropped.`),
    isDropped && edit.hasDraft && html("pre", { class: "text" }, edit.form.value));
}

function drawForm() {
  // Assigning the same text would move the caret.
  for (const field of FIELDS.filter((each) => byId(each).value !== current.form[each])) {
    byId(field).value = current.form[field];
    if (field === "value") byId(field).rows = Math.min(Math.max(current.form.value.split("\n").length, MIN_ROWS), MAX_ROWS);
  }
  byId("name-field").hidden = byId("name").disabled = Boolean(current.key);
  byId("name").readOnly = current.isWriting;
  const hasSiblings = current.found?.values.length > 1;
  render(byId("value-label"), hasSiblings ? "Merged value" : "Value");
  render(byId("save"), hasSiblings ? "Resolve siblings" : "Save");
  byId("save").hidden = form.hidden || isCollection(current.found);
  byId("reload").hidden = !current.key;
  byId("discard").hidden = !current.hasDraft;
  byId("delete").hidden = !exists(current.found);
  for (const button of byId("key-actions").children) button.setAttribute("aria-disabled", current.isWriting);
}

function draw() {
  waiting = waiting.filter((edit) => isUnsaved(edit) || (edit.outcome && edit.outcome[0] !== "good"));
  byId("waiting").hidden = !waiting.length;
  render(byId("waiting-keys"), waiting.map(waitingKey));

  const [found, newerValue] = [current?.found, current?.newerValue ?? null];
  if (found !== drawn) drawStored((drawn = found));
  for (const each of document.querySelectorAll("[data-ttl]")) render(each, lifetime(current.remainingMs(each.dataset.ttl)));
  byId("no-key").hidden = Boolean(current);
  title.hidden = byId("key-actions").hidden = !current;
  title.classList.toggle("text", Boolean(current?.key));
  render(title, current?.label);
  render(byId("key-status"), current && status(current));
  render(byId("newer-value"), newerValue !== null && [
    notice("warn", "The key has changed to the following value. Saving replaces it with your text."),
    html("pre", { class: "text" }, shown(newerValue)),
  ]);
  form.hidden = !current || (!current.hasDraft && Boolean(current.key) && (!found || isCollection(found)));
  byId("unversioned").hidden = !current || settingsOf(current)?.checks_versions !== false;
  if (current) drawForm();
}

function select(edit) {
  if (current && current !== edit && isUnsaved(current)) waiting.push(current);
  waiting = waiting.filter((each) => each !== edit);
  if (current !== edit) form.reset();
  current = edit;
  draw();
  editorEvents.dispatchEvent(new CustomEvent("select", { detail: edit?.keyspace }));
}

const editOf = (keyspace, key) =>
  [current, ...waiting].find((edit) => edit && isEditOf(edit, keyspace, key)) ?? new KeyEdit(keyspace, key, draw);

export function setCluster(latest) {
  cluster = latest;
  if (current && !settingsOf(current)) closeKey();
  else draw();
}

export const closeKey = () => select(null);

/** Shows a key. A draft continues with the version that it was written for. */
export function openKey(keyspace, key) {
  if (isOpen(keyspace, key) && !isUnsaved(current)) current.outcome = null;
  select(editOf(keyspace, key));
  title.focus();
  if (!isUnsaved(current)) current.load(coordinator.value);
}

export function newKey(keyspace, prefix) {
  const edit = [current, ...waiting].find((each) => each && isEditOf(each, keyspace, null) && !each.isWriting) ?? new KeyEdit(keyspace, null, draw);
  if (!isUnsaved(edit)) edit.form.name = prefix;
  select(edit);
  byId("name").focus();
}

function reload() {
  if (!current?.key || current.isWriting) return;
  current.outcome = null;
  current.load(coordinator.value);
}

/** Opens a dialog, and resolves to whether the user has confirmed it. */
function confirmed(dialog) {
  dialog.returnValue = "";
  dialog.showModal();
  return new Promise((resolve) => dialog.addEventListener("close", () => resolve(dialog.returnValue !== ""), { once: true }));
}

/** Whether `incr` accepts these bytes, which must be a 64-bit integer without white space. */
function isCounter(bytes) {
  const text = toText(bytes) ?? "";
  return /^[+-]?\d{1,19}$/.test(text) && BigInt.asIntN(64, BigInt(text)) === BigInt(text);
}

/** Asks before `body` replaces a counter or JSON with something else, which the application could no longer use. */
async function mayReplace(values, body) {
  const { is_typed, rev } = current.found ?? {};
  if (values.length === 1 && (is_typed || rev !== null) && isCounter(fromJson(values[0])) && !isCounter(body)) {
    return confirmed(byId("confirm-counter"));
  }
  const error = jsonError(toText(body));
  if (!error || values.every((data) => jsonError(toText(fromJson(data))))) return true;
  render(byId("json-error"), error);
  return confirmed(byId("confirm-json"));
}

function mayDelete() {
  render(byId("confirm-key"), current.label);
  return confirmed(byId("confirm"));
}

async function afterWrite(edit, write) {
  const isWritten = await write;
  if (edit === current && edit.outcome && edit.outcome[0] !== "good") byId("key-status").scrollIntoView({ block: "nearest" });
  if (!isWritten) return;
  editorEvents.dispatchEvent(new Event("write"));
  const focused = document.activeElement;
  if (edit === current && (focused === document.body || !focused.checkVisibility())) title.focus();
}

for (const field of ["name", "value", "ttl"]) byId(field).addEventListener("input", ({ target }) => current.type(field, target.value));
byId("encoding").addEventListener("input", ({ target }) => current.setEncoding(target.value));
form.addEventListener("submit", (event) => {
  event.preventDefault();
  if (!isCollection(current.found)) afterWrite(current, current.save(coordinator.value, mayReplace));
});
byId("delete").addEventListener("click", () => afterWrite(current, current.delete(coordinator.value, mayDelete)));
byId("reload").addEventListener("click", reload);
coordinator.addEventListener("change", reload);
byId("discard").addEventListener("click", () => {
  if (current.isWriting) return;
  current.discard();
  if (current.key) title.focus();
  else closeKey();
});
onClick(byId("siblings"), "data-sibling", async ({ dataset }) => {
  const [edit, found] = [current, current.found];
  if (edit.hasTypedValue && !(await confirmed(byId("confirm-sibling")))) return;
  if (edit.found === found) edit.chooseSibling(dataset.sibling);
  byId("value").focus();
});
onClick(byId("waiting"), "data-open", ({ dataset }) => {
  select(waiting[dataset.open]);
  title.focus();
});
// The second click of a double click would hit the row that has moved up.
onClick(byId("waiting"), "data-discard", ({ dataset }, { detail }) => detail < 2 && waiting[dataset.discard].discard());
addEventListener("beforeunload", (event) => {
  if ([current, ...waiting].some((edit) => edit && isUnsaved(edit))) event.preventDefault();
});
