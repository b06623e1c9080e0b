// The drawing of a cluster: partitions on the outside, and nodes with their links on the inside.

import { svg } from "./dom.js";
import { plural } from "./format.js";

const OUTER = 236, BANDS_WIDTH = 36, LABELS = 181, ORBIT = 138;
const COLOURS = 12;
const MOST_NODES_WITH_LINKS = 16;
const MOST_BANDS = 3;
const MOST_TICKS = 128;
const LABEL_CHARACTERS = 4;

export const isDown = (node) => !node.reachable;

/** Returns the CSS class with a node's colour. Red is reserved for nodes that are down. */
export function colour(cluster, name) {
  const index = cluster.nodes.findIndex((node) => node.name === name);
  return index < 0 || isDown(cluster.nodes[index]) ? "is-down" : `colour-${index % COLOURS}`;
}

/** Returns the nodes of each data centre, as [name, nodes] pairs. */
export const dataCentres = (cluster) =>
  [...new Set(cluster.nodes.map((node) => node.dc))].map((dc) => [dc, cluster.nodes.filter((node) => node.dc === dc)]);

/** Returns the point at a radius, a fraction `turn` of the way clockwise from the top. */
const point = (radius, turn) =>
  [Math.sin(2 * Math.PI * turn), -Math.cos(2 * Math.PI * turn)].map((each) => Number((radius * each).toFixed(1)));

function arc(radius, from, to) {
  // Two halves, because one SVG arc cannot be a full circle.
  const half = (turn) => `A${radius} ${radius} 0 0 ${to > from ? 1 : 0} ${point(radius, turn)}`;
  return `M${point(radius, from)}${half((from + to) / 2)}${half(to)}`;
}

const replicationFactor = (cluster) => Math.max(...cluster.owners.map((row) => row.length));

export function ringCaption(cluster) {
  const replicas = replicationFactor(cluster);
  return `${plural(cluster.owners.length, "partition")}, ${replicas > MOST_BANDS ? `first ${MOST_BANDS} of ` : ""}${plural(replicas, "replica")}`;
}

/** Draws one band for each replica, with the first replica outermost. Neighbours with the same owner share an arc. */
function bands(cluster) {
  const { owners } = cluster;
  const depth = Math.min(replicationFactor(cluster), MOST_BANDS);
  const width = BANDS_WIDTH / depth;
  const gap = Math.min(0.0012, 0.2 / owners.length);
  const arcs = [];
  for (let replica = 0; replica < depth; replica++) {
    for (let first = 0, end = 1; first < owners.length; first = end++) {
      const name = owners[first][replica];
      while (end < owners.length && owners[end][replica] === name) end++;
      if (name === undefined) continue;
      const d = arc(OUTER - width * (replica + 0.5), first / owners.length + gap, end / owners.length - gap);
      const range = end - first > 1 ? `partitions ${first} to ${end - 1}` : `partition ${first}`;
      const attributes = { d, class: `band ${colour(cluster, name)}`, "stroke-width": width - 2 };
      arcs.push(svg("path", attributes, svg("title", {}, `${name}: replica ${replica + 1} of ${range}`)));
    }
  }
  const moves = cluster.moves.map(([partition, target]) => {
    const d = arc(OUTER + 5, partition / owners.length + gap, (partition + 1) / owners.length - gap);
    return svg("path", { d, class: "move" }, svg("title", {}, `partition ${partition} is moving to ${target}`));
  });
  const ticks = owners.length <= MOST_TICKS &&
    owners.map((_, index) => `M${point(OUTER - BANDS_WIDTH, index / owners.length)}L${point(OUTER, index / owners.length)}`).join("");
  return svg("g", {}, arcs, ticks && svg("path", { d: ticks, class: "ticks" }), moves);
}

/** Places the nodes on a circle, with a gap between data centres. */
function layout(cluster) {
  const groups = dataCentres(cluster);
  const gap = groups.length > 1 ? 0.6 : 0;
  const step = 1 / (cluster.nodes.length + gap * groups.length);
  const turns = new Map();
  let turn = groups.length > 1 ? (step * (1 + gap)) / 2 : 0;
  for (const [, nodes] of groups) {
    nodes.forEach((node, index) => turns.set(node.name, turn + index * step));
    turn += (nodes.length + gap) * step;
  }
  return { groups, turns, radius: Math.min(32, Math.PI * ORBIT * step * 0.74) };
}

function dataCentre([name, nodes], index, { turns, radius }, id) {
  const from = turns.get(nodes[0].name), to = turns.get(nodes.at(-1).name);
  const middle = (from + to) / 2;
  // A label in the lower half runs anticlockwise, so that it is upright.
  const way = middle > 0.26 && middle < 0.74 ? -0.2 : 0.2;
  return [
    svg("path", { d: arc(ORBIT, from - 1e-3, to + 1e-3), class: "site", "stroke-width": 2 * radius + 14 }),
    svg("path", { d: arc(LABELS + 5, middle - way, middle + way), id: `${id}-${index}`, fill: "none" }),
    svg("text", { class: "site-name" }, svg("textPath", { href: `#${id}-${index}`, startOffset: "50%" }, name)),
  ];
}

function links(cluster, at) {
  const line = (one, other, kind) => svg("path", { d: `M${at(one)}L${at(other)}`, class: kind });
  const broken = new Set(cluster.broken_links.flatMap(([one, other]) => [`${one} ${other}`, `${other} ${one}`]));
  const names = cluster.nodes.filter((node) => node.reachable).map((node) => node.name);
  const intact = names.length > MOST_NODES_WITH_LINKS ? [] : names.flatMap((one, index) =>
    names.slice(0, index).filter((other) => !broken.has(`${one} ${other}`)).map((other) => line(one, other, "link")));
  return svg("g", {}, intact, cluster.broken_links.map(([one, other]) => line(one, other, "link broken")));
}

function marker(cluster, node, [x, y], radius, side) {
  // Long names, such as kvbus-10, usually differ at the end.
  const label = node.name.length > LABEL_CHARACTERS ? `…${node.name.slice(1 - LABEL_CHARACTERS)}` : node.name;
  const leads = cluster.group_leaders.filter((name) => name === node.name).length;
  const badge = (kind, text) =>
    svg("g", { class: `badge ${kind}`, transform: `translate(${radius * 0.78} ${-radius * 0.78})` },
      svg("circle", { r: Math.min(12, radius * 0.48) }),
      svg("text", { "font-size": Math.min(14, radius * 0.6) }, text));
  const kinds = `node ${colour(cluster, node.name)} ${isDown(node) ? "bad" : node.is_up ? "good" : "warn"} ${side ? `side-${side}` : ""}`;
  return svg("g", { class: kinds, transform: `translate(${x} ${y})`, "data-node": node.name },
    svg("title", {}, `${node.name}: ${node.state}${leads ? `, leads ${plural(leads, "Raft group")}` : ""}`),
    svg("circle", { r: radius }),
    svg("text", { "font-size": radius * (label.length > 3 ? 0.52 : 0.66) }, label),
    isDown(node) ? badge("alarm", "!") : side ? badge("", side.toUpperCase()) : leads > 0 && badge("", leads));
}

/** Draws the cluster. With `sideOf`, the drawing shows each node's side instead of the partitions. */
export function drawRing(cluster, sideOf) {
  const placed = layout(cluster);
  const at = (name) => point(ORBIT, placed.turns.get(name));
  const reach = sideOf ? LABELS + 24 : OUTER + 10;
  const label = `${plural(cluster.nodes.length, "node")} and ${plural(cluster.broken_links.length, "broken link")}`;
  return svg("svg", { class: cluster.nodes.length > 6 ? "ring crowded" : "ring", viewBox: `${-reach} ${-reach} ${2 * reach} ${2 * reach}`, role: "img", "aria-label": label },
    !sideOf && bands(cluster),
    svg("g", {}, placed.groups.length > 1 && placed.groups.map((group, index) => dataCentre(group, index, placed, sideOf ? "side-site" : "site"))),
    links(cluster, at),
    svg("g", {}, cluster.nodes.map((node) => marker(cluster, node, at(node.name), placed.radius, sideOf?.(node.name)))));
}
