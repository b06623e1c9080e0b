// The console's entry point: it polls the cluster and shows the page that the URL names.

import { hasToken, request, takeToken } from "./api.js";
import * as clusterPage from "./cluster.js";
import * as dataPage from "./data.js";
import { byId, notice, pill, render } from "./dom.js";
import * as faultsPage from "./faults.js";
import { naturalOrder } from "./format.js";

const POLL_MS = 1000;
const pages = { cluster: clusterPage, data: dataPage, faults: faultsPage };
const nav = document.querySelector("nav");
let cluster = null;

function show() {
  const named = location.hash.slice(1);
  const isAvailable = (name) => Object.hasOwn(pages, name) && (name !== "faults" || cluster?.accepts_faults);
  const current = isAvailable(named) ? named : "cluster";
  nav.hidden = !cluster;
  for (const link of nav.children) {
    const name = link.hash.slice(1);
    link.hidden = !isAvailable(name);
    link.setAttribute("aria-current", name === current ? "page" : "false");
    byId(`${name}-page`).hidden = !cluster || name !== current;
  }
  if (cluster) pages[current].show(cluster);
}

function showSummary() {
  const up = cluster.nodes.filter((node) => node.is_up).length;
  const problems = cluster.findings.length;
  const tone = up < cluster.nodes.length || cluster.findings.some(clusterPage.isSerious) ? "bad" : "warn";
  document.title = `${cluster.cluster} · kvbus`;
  render(byId("cluster-name"), cluster.cluster);
  render(byId("summary"), problems ? pill(tone, `${problems} ${problems > 1 ? "problems" : "problem"}`) : pill("good", "Healthy"));
}

async function poll() {
  try {
    cluster = await request("GET", "console/cluster");
  } catch (error) {
    const isLocked = error.code === "unauthenticated";
    if (isLocked) cluster = null;
    const locked = hasToken()
      ? "This token is outdated or wrong. Each start of kvbus ui prints a URL with a new token, so open the latest one."
      : "This console needs a token. Open the complete URL that kvbus ui has printed.";
    const message = isLocked ? locked : `The figures are out of date, because ${error.message}. If you restart it, open the new URL.`;
    render(byId("connection"), notice("bad", message));
    render(byId("summary"), pill("bad", isLocked ? "Locked" : "Offline"));
    document.body.classList.add("stale");
    if (isLocked) show();
    return;
  } finally {
    setTimeout(poll, POLL_MS);
  }
  cluster.nodes.sort((one, other) => naturalOrder(one.name, other.name));
  document.body.classList.remove("stale");
  render(byId("connection"));
  clusterPage.record(cluster);
  showSummary();
  show();
}

addEventListener("hashchange", () => {
  takeToken();
  show();
});
takeToken();
poll();
