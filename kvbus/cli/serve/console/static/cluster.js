// The page "Cluster": figures, the ring, findings, nodes and keyspaces.

import { byId, html, notice, pill, render, svg } from "./dom.js";
import { count, milliseconds, plural, size } from "./format.js";
import { colour, dataCentres, drawRing, ringCaption } from "./ring.js";

const SAMPLES = 60;
const MOST_FINDINGS = 4;
const samples = [];
/** The most replicas that were waiting to move during the current rebalancing, and the most that were copied or moved. */
let mostMoving = 0;
let mostDone = 0;

export const isSerious = (finding) => ["data", "member", "keyspace"].includes(finding.about);

/** Adds a sample to the charts. */
export function record(cluster) {
  const known = (name) => cluster.nodes.map((node) => node[name]).filter((value) => value != null);
  const [rates, latencies] = [known("ops_per_second"), known("p99_ms")];
  samples.push({
    ops: rates.length ? rates.reduce((sum, rate) => sum + rate) : null,
    p99: latencies.length ? Math.max(...latencies) : null,
  });
  if (samples.length > SAMPLES) samples.shift();
  mostMoving = cluster.rebalancing ? Math.max(mostMoving, cluster.moving) : 0;
  // The nodes stop counting a copy shortly before the topology shows its move as finished.
  mostDone = cluster.rebalancing ? Math.max(mostDone, mostMoving - cluster.moving + cluster.copied) : 0;
}

function sparkline(name) {
  const values = samples.map((sample) => sample[name] ?? 0);
  const top = Math.max(...values) || 1;
  const points = values.map((value, index) => `${(index * 100) / Math.max(values.length - 1, 1)},${29 - (26 * value) / top}`);
  return svg("svg", { class: "sparkline", viewBox: "0 0 100 30", preserveAspectRatio: "none", "aria-hidden": "true" },
    values.length > 1 && [svg("polygon", { points: `0,30 ${points.join(" ")} 100,30` }), svg("polyline", { points: points.join(" ") })]);
}

const tile = (title, figure, unit, picture, isBad) =>
  html("div", { class: "card tile" },
    html("h2", {}, title),
    html("p", {}, html("b", { class: isBad && "bad" }, figure), " ", unit),
    picture);

const segments = (tones) => html("div", { class: "segments", "aria-hidden": "true" }, tones.map((tone) => html("i", { class: tone })));

function tiles(cluster) {
  const { nodes, group_leaders: leaders } = cluster;
  const up = nodes.filter((node) => node.is_up).length;
  const led = leaders.filter(Boolean).length;
  return [
    tile("Nodes", up, `of ${nodes.length} up`, segments(nodes.map((node) => node.tone)), up < nodes.length),
    tile("Throughput", count(samples.at(-1).ops), "ops/s", sparkline("ops")),
    tile("Highest p99 latency", milliseconds(samples.at(-1).p99), "ms", sparkline("p99")),
    leaders.length
      ? tile("Raft leaders", led, `of ${leaders.length}`, segments(leaders.map((name) => (name ? "good" : "bad"))), led < leaders.length)
      : tile("Partitions", count(cluster.owners.length), `× ${plural(cluster.owners[0].length, "replica")}`),
  ];
}

function findings(cluster) {
  const all = cluster.findings.map((finding) => notice(isSerious(finding) ? "bad" : "warn", finding.message));
  const rest = all.slice(MOST_FINDINGS);
  const isOpen = byId("findings").querySelector("details")?.open;
  return [
    all.length ? all.slice(0, MOST_FINDINGS) : notice("good", "All nodes are up, and the health check finds no problem."),
    rest.length > 0 && html("details", { open: isOpen && "" }, html("summary", {}, `${rest.length} more`), rest),
    cluster.faults.map((fault) => notice("info", `Injected ${fault}`)),
  ];
}

/** `columns` has a [heading, CSS class] pair for each column. A row is a list of cells, or the heading of a group. */
function table(columns, rows) {
  const row = (cells) => Array.isArray(cells)
    ? cells.map((cell, index) => html(index ? "td" : "th", { class: columns[index][1], scope: !index && "row" }, cell))
    : html("th", { colspan: columns.length, class: "group", scope: "rowgroup" }, cells);
  return html("table", {},
    html("thead", {}, html("tr", {}, columns.map(([heading, kind]) => html("th", { class: kind, scope: "col" }, heading)))),
    html("tbody", {}, rows.map((cells) => html("tr", {}, row(cells)))));
}

function nodeTable(cluster) {
  const groups = dataCentres(cluster);
  const row = (node) => [
    [html("i", { class: `swatch ${colour(cluster, node.name)}` }), node.name, node.witness && html("small", {}, "witness"), node.leaving && html("small", {}, "leaving")],
    pill(node.tone, node.state),
    count(node.ops_per_second),
    milliseconds(node.p50_ms),
    milliseconds(node.p99_ms),
    count(node.keys),
    size(node.disk_used_bytes),
    node.version ?? "–",
  ];
  const columns = [["Node"], ["State"], ["Ops/s", "number"], ["p50 ms", "number minor"], ["p99 ms", "number"],
    ["Records", "number minor"], ["Disk", "number minor"], ["Version", "minor quiet"]];
  return table(columns, groups.flatMap(([dc, nodes]) => [...(groups.length > 1 ? [dc] : []), ...nodes.map(row)]));
}

const keyspaceTable = (cluster) =>
  table([["Keyspace"], ["Mode"], ["Read", "minor"], ["Write", "minor"], ["A read sees", "minor wrap"], ["Without a quorum"]],
    cluster.keyspaces.map(({ name, mode, guarantees }) => [name, html("span", { class: `mode ${mode}` }, mode.toUpperCase()), ...guarantees]));

/** A node counts whole blocks of its tables, so it may report 0 for a small keyspace. */
const storedSize = (bytes) => (bytes != null && bytes < 10_240 ? "< 10 KiB" : size(bytes));

const loadTable = (cluster) =>
  table([["Keyspace"], ["Ops/s", "number"], ["Refused/s", "number"], ["Received/s", "number minor"], ["Sent/s", "number minor"], ["Stored", "number"],
    ["Largest node", "number minor"], ["Quota", "number"]],
    cluster.keyspace_loads.map((load) => [load.name, count(load.ops_per_second), count(load.refused_per_second),
      size(load.received_bytes_per_second), size(load.sent_bytes_per_second), storedSize(load.stored_bytes),
      storedSize(load.largest_node_bytes), size(load.quota_bytes)]));

export function show(cluster) {
  render(byId("tiles"), tiles(cluster));
  render(byId("ring-size"), ringCaption(cluster));
  render(byId("ring"), drawRing(cluster));
  render(byId("findings"), findings(cluster));
  render(byId("nodes"), nodeTable(cluster));
  render(byId("keyspaces"), keyspaceTable(cluster));
  render(byId("loads"), loadTable(cluster));
  byId("rebalancing").hidden = !cluster.rebalancing;
  render(byId("rebalancing"),
    html("h2", {}, "Rebalancing"),
    html("progress", { max: mostMoving, value: mostMoving > 0 && mostDone, "aria-label": "Replicas moved" }),
    html("p", { class: "hint" }, cluster.rebalancing));
}
