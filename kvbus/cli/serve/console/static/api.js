// Requests to the console's server.

import { fromText, percentEncoded } from "./format.js";

const TIMEOUT_MS = 15000;

/** Moves the token from the URL into this tab's storage, so that it is not left in the address bar. */
export function takeToken() {
  const found = location.hash.match(/^#token=([\w-]*)/);
  if (!found) return;
  sessionStorage.setItem("token", found[1]);
  history.replaceState(null, "", "#cluster");
}

export const hasToken = () => Boolean(sessionStorage.getItem("token"));

export class ApiError extends Error {
  constructor({ code, message, definite }) {
    super(message);
    this.code = code;
    this.definite = definite;
  }
}

/** Sends a request. `query` maps names to strings or bytes, `node` names the coordinator, and `version` is the read that a write replaces. */
export async function request(method, path, { query = {}, node, version, body } = {}) {
  const pairs = Object.entries(query)
    .filter(([, value]) => value != null)
    .map(([name, value]) => `${name}=${percentEncoded(value instanceof Uint8Array ? value : fromText(value))}`);
  const headers = { Authorization: `Bearer ${sessionStorage.getItem("token") ?? ""}` };
  if (node) headers["Kvbus-Node"] = node;
  if (version?.context) headers["Kvbus-Context"] = version.context;
  else if (version?.etag) headers["If-Match"] = version.etag;
  let response, content;
  try {
    response = await fetch(`${path}?${pairs.join("&")}`, { method, headers, body, signal: AbortSignal.timeout(TIMEOUT_MS) });
    content = response.status === 204 ? { degraded: response.headers.has("Kvbus-Degraded") } : await response.json();
  } catch {
    throw new ApiError({ code: "offline", message: "kvbus ui does not respond", definite: method === "GET" });
  }
  if (!response.ok) throw new ApiError(content.error);
  return content;
}

/** Reads (GET), writes (PUT), creates (POST), touches (PATCH) or deletes (DELETE) a key. */
export const keyRequest = (method, { keyspace, key, node }, { ttl_ms, rev, ...options } = {}) =>
  request(method, `console/key/${encodeURIComponent(keyspace)}`, { query: { key, ttl_ms, rev }, node, ...options });

/** Reads a key before a write. A failure is definite, because it leaves no doubt that nothing was written. */
export const readBeforeWrite = (place) =>
  keyRequest("GET", place).catch(({ code, message }) => Promise.reject(new ApiError({ code, message, definite: true })));

/** Returns whether a read has found a set or a map. */
export const isCollection = (found) => Boolean(found?.members || found?.fields);

export const exists = (found) => isCollection(found) || found?.values.length > 0;

/** Returns the message for a failed write, which must say whether the write may have happened. */
export const writeFailure = (error) =>
  `${error.definite === false ? "The outcome is unknown" : "Nothing was written"}: ${error.message}.`;
