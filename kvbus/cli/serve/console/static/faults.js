// The page "Faults": partition the nodes, write on each side, and heal.

import { ApiError, exists, isCollection, keyRequest, readBeforeWrite, request } from "./api.js";
import { offeredKeyspaces, reveal } from "./data.js";
import { byId, html, notice, onClick, pill, render, setOptions } from "./dom.js";
import { fromJson, fromText, plural, readable } from "./format.js";
import { dataCentres, drawRing, isDown } from "./ring.js";

const SIDES = ["a", "b"];
const MODES = ["ap", "cp"];
const ELECTION_MS = 15000;
const RETRY_MS = 200;
const keyInput = byId("demo-key");
let cluster;
let onSideB = null;
/** The last write and the last read of each side and mode, by "side mode keyspace". */
let cells = new Map();
/** The last request that has changed the network. */
let injection;

const formOf = (side) => document.querySelector(`form.side-${side}`);
const keyspaceOf = (mode) => byId(`demo-${mode}`).value;
const sideOf = (name) => (onSideB.has(name) ? "b" : "a");
const nodesOn = (side) => cluster.nodes.filter((node) => sideOf(node.name) === side);
const coordinatorOf = (side) => nodesOn(side).find((node) => !isDown(node) && !node.witness)?.name;
const partitions = () => cluster.faults.filter((fault) => fault.startsWith("partition: "));
const placeOf = (side, mode) => ({ keyspace: keyspaceOf(mode), key: fromText(keyInput.value), node: coordinatorOf(side) });
const isUsable = ({ keyspace, key, node }) => keyspace && key.length > 0 && node;

function cellOf(side, mode) {
  const id = `${side} ${mode} ${keyspaceOf(mode)}`;
  if (!cells.has(id)) cells.set(id, {});
  return cells.get(id);
}

/** Returns the nodes that start on side B: the last data centre that stores data, or else a minority. */
function firstSideB() {
  const sites = dataCentres(cluster).map(([, nodes]) => nodes).filter((nodes) => nodes.some((node) => !node.witness));
  const minority = Math.max(1, Math.ceil(cluster.nodes.length / 2) - 1);
  return sites.length > 1 ? sites.at(-1) : cluster.nodes.slice(1).slice(-minority);
}

/** Follows a partition into two sides that is in force, even if it was created with kvbus partition. */
function adoptSides() {
  const sides = partitions()[0]?.match(/^partition: (?:[^|>]+\|)?([^|>]+)$/);
  if (sides) onSideB = new Set(sides[1].split(",").map((name) => name.trim()));
  onSideB ??= new Set(firstSideB().map((node) => node.name));
}

function outcome(side, mode) {
  const { written, read } = cellOf(side, mode);
  const failure = ({ error }) => html("span", { title: error.message },
    error.definite ? pill("bad", "refused") : pill("warn", "unknown"), html("small", {}, error.code.replaceAll("_", " ")));
  const values = () => [
    read.values.map((data) => html("code", { class: "text" }, readable(fromJson(data)))),
    read.members && html("small", {}, `set of ${plural(read.members.length, "member")}`),
    read.fields && html("small", {}, `map of ${plural(read.fields.length, "field")}`),
    !exists(read) && html("small", {}, "no value"),
  ];
  const stored = () => [pill("good", "stored"), written.degraded && html("small", {}, "degraded")];
  return html("dl", { class: "outcome", "data-mode": mode },
    html("dt", { class: "title" }, html("span", { class: `mode ${mode}` }, mode.toUpperCase()), keyspaceOf(mode)),
    html("dt", {}, "Write"),
    html("dd", { "aria-live": "polite" }, !written ? html("small", {}, "none yet") : written.isPending ? html("small", {}, written.isWaiting ? "waiting for a leader" : "…") : written.error ? failure(written) : stored()),
    html("dt", {}, "Read"),
    html("dd", {}, !read ? "…" : read.error ? failure(read) : values()));
}

function merge() {
  const reads = SIDES.map((side) => cellOf(side, "ap").read?.values);
  const siblings = Math.max(...reads.map((values) => values?.length ?? 0));
  if (!partitions().length && siblings > 1) {
    return [
      notice("warn", `The AP keyspace has kept all ${siblings} concurrent writes as siblings.`),
      html("button", { type: "button", class: "primary", "data-resolve": "" }, "Resolve in Data"),
    ];
  }
  if (partitions().length && reads.every(Boolean) && JSON.stringify(reads[0]) !== JSON.stringify(reads[1])) {
    return notice("info", "The sides have diverged. Heal the network to merge them.");
  }
  return html("p", { class: "hint" }, "After you heal the network, the replicas exchange their writes. Concurrent AP writes become siblings, unless the keyspace resolves conflicts itself.");
}

function draw() {
  const isSplit = partitions().length > 0;
  // aria-disabled keeps the focus on a button, whereas disabled would drop it.
  const chip = (node) => html("button", { type: "button", class: `side-${sideOf(node.name)}`, "data-node": node.name,
    "aria-disabled": String(isSplit), "aria-label": `${node.name}, on side ${sideOf(node.name).toUpperCase()}` },
  node.name, html("b", {}, sideOf(node.name).toUpperCase()));
  render(byId("fault-ring"), drawRing(cluster, sideOf));
  render(byId("sides"), cluster.nodes.map(chip));
  byId("partition").setAttribute("aria-disabled", isSplit);
  render(byId("active-faults"), cluster.faults.map((fault) => notice("info", `Injected ${fault}`)));
  for (const side of SIDES) {
    const node = coordinatorOf(side);
    render(formOf(side).querySelector("h3"), `Side ${side.toUpperCase()}`, html("small", {}, node ? `through ${node}` : "has no running node"));
    formOf(side).querySelector("button").disabled = !node;
    render(formOf(side).querySelector(".outcomes"), node && MODES.filter(keyspaceOf).map((mode) => outcome(side, mode)));
  }
  render(byId("merge"), merge());
}

async function read(side, mode) {
  const [cell, place] = [cellOf(side, mode), placeOf(side, mode)];
  if (cell.isReading || !isUsable(place)) return;
  cell.isReading = true;
  cell.read = await keyRequest("GET", place).catch((error) => ({ error }));
  cell.replicas = cell.read.replicas ?? cell.replicas;
  cell.isReading = false;
  draw();
}

/** Writes a plain value, unless it would replace a set or a map. */
async function put(place, body) {
  const isTyped = cluster.keyspaces.find(({ name }) => name === place.keyspace).typed;
  if (isTyped && isCollection(await readBeforeWrite(place))) {
    throw new ApiError({ code: "wrong_type", message: "the key has a set or a map; choose another key", definite: true });
  }
  return keyRequest("PUT", place, { body });
}

/**
 * Waits until a read shows that the side has a Raft leader for the key, or throws a definite error.
 * A write that went to a leader on the other side of a new partition would have an unknown outcome.
 */
async function awaitLeader(side, place, { replicas = [] }) {
  const hasMajority = 2 * replicas.filter(({ node }) => sideOf(node) === side).length > replicas.length;
  const deadline = Date.now() + ELECTION_MS;
  await injection;
  for (;;) {
    try {
      return await readBeforeWrite(place);
    } catch (error) {
      const mayPass = error.code === "timeout" || (hasMajority && error.code === "no_quorum");
      if (!mayPass || Date.now() > deadline) throw error;
    }
    await new Promise((resolve) => setTimeout(resolve, RETRY_MS));
  }
}

async function write(side, mode) {
  const [cell, place] = [cellOf(side, mode), placeOf(side, mode)];
  if (!place.keyspace) return;
  const written = (cell.written = { isPending: true, isWaiting: mode === "cp" && injection !== undefined });
  draw();
  const body = fromText(formOf(side).querySelector("input").value);
  const ready = mode === "cp" ? awaitLeader(side, place, cell) : Promise.resolve(injection);
  Object.assign(written, await ready.then(() => put(place, body)).catch((error) => ({ error })), { isPending: false });
  draw();
}

async function inject(path, query) {
  render(byId("fault-status"));
  try {
    const { failed } = await request("POST", path, { query });
    render(byId("fault-status"), failed.map(({ message }) => notice("warn", `${message}. Retry when the node responds.`)));
  } catch (error) {
    render(byId("fault-status"), notice("bad", error.message));
  }
}

function reset() {
  cells = new Map();
  draw();
}

export function show(latest) {
  cluster = latest;
  adoptSides();
  for (const mode of MODES) {
    const names = offeredKeyspaces(cluster).filter((each) => each.mode === mode).map(({ name }) => [name, name]);
    setOptions(byId(`demo-${mode}`), names.length ? names : [["", "none"]]);
    for (const side of SIDES) read(side, mode);
  }
  draw();
}

onClick(byId("faults-page"), "data-node", ({ dataset: { node } }) => {
  const isSplit = partitions().length > 0;
  render(byId("fault-status"), isSplit && notice("warn", "Heal the network before you move a node."));
  if (isSplit) return;
  if (!onSideB.delete(node)) onSideB.add(node);
  reset();
});
byId("partition").addEventListener("click", () => {
  const sides = SIDES.map((side) => nodesOn(side).map((node) => node.name).join(","));
  if (!sides.every(Boolean)) render(byId("fault-status"), notice("warn", "Each side needs a node. Click one to move it."));
  else if (!partitions().length) injection = inject("console/partition", { sides: sides.join(" | ") });
});
byId("heal").addEventListener("click", () => (injection = inject("console/heal")));
for (const side of SIDES) {
  formOf(side).addEventListener("submit", (event) => {
    event.preventDefault();
    if (coordinatorOf(side) && keyInput.reportValidity()) for (const mode of MODES) write(side, mode);
  });
}
for (const id of ["demo-key", "demo-ap", "demo-cp"]) byId(id).addEventListener("input", reset);
onClick(byId("merge"), "data-resolve", () => reveal(cluster, keyspaceOf("ap"), fromText(keyInput.value)));
