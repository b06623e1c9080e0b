// The state of editing one key: the version that is shown, the user's draft, and the outcome of the last write.
// It does not use the page, so a reply changes only the key that it was sent for. editor.js draws it.

import { exists, isCollection, keyRequest, readBeforeWrite, writeFailure } from "./api.js";
import { fromBase64, fromJson, fromText, keyLabel, toBase64, toText } from "./format.js";
import { indented, laidOutLike } from "./json.js";

const CHANGED = "the key has changed. Press Reload to see its new version";
const CHOSEN_SIBLING = Symbol();

const isEqual = (one, other) => one.length === other.length && one.every((byte, index) => byte === other[index]);

const isAmong = (data, values) => values.some((each) => isEqual(fromJson(data), each));

const content = ({ values, members, fields }) => JSON.stringify([values, members, fields]);

/** Whether a write that replaces this version leaves newer writes as siblings. */
const hasContext = ({ context }) => context !== null;

/** Returns the longest of some TTLs, of which null never ends. */
const longest = (ttls) => (ttls.includes(null) || !ttls.length ? null : Math.max(...ttls));

/** Returns the form's fields for bytes. A text area would alter carriage returns, so they need Base64. */
function valueFields(bytes, encoding) {
  const text = encoding === "base64" ? null : toText(bytes);
  return text === null || /[\r\0]/.test(text)
    ? { encoding: "base64", value: toBase64(bytes) }
    : { encoding: "text", value: indented(text), unindented: text };
}

export class KeyEdit {
  /** The last read. Writes apply to this version, and only `load` replaces it. */
  found = null;
  /** The form's fields. `source` has the stored bytes that the value was taken from, and is null for a missing key. */
  form = { name: "", ttl: "", source: null, ...valueFields(new Uint8Array()) };
  /** The outcome of the last write, as [tone, text]. */
  outcome = null;
  readError = null;
  isWriting = false;
  /** A token for the last unsaved change of each field. Only a write of that change, or `discard`, removes it. */
  #changes = new Map();
  #lastRead;
  #foundAt;
  #onChange;

  /** A new key has no `key` until it is saved. `onChange` is called whenever the state has changed. */
  constructor(keyspace, key, onChange) {
    this.keyspace = keyspace;
    this.key = key;
    this.#onChange = onChange;
  }

  get label() {
    return this.key ? keyLabel(this.key, this.found?.decoded) : "New key";
  }

  get hasDraft() {
    return this.#changes.size > 0;
  }

  get hasTypedValue() {
    return this.#changes.has("value") && this.#changes.get("value") !== CHOSEN_SIBLING;
  }

  /** The stored value, if the draft began with another one. */
  get newerValue() {
    return this.#changes.has("value") && this.found?.values.length === 1 && !this.#isStored(this.form.source) ? this.found.values[0] : null;
  }

  /** Returns the remaining TTL of a value, which is negative once it has passed, or null if there is none. */
  remainingMs(index) {
    const ms = this.found.ttls_ms[index];
    return ms == null ? null : ms - (Date.now() - this.#foundAt);
  }

  /** Returns the bytes that the form would save. */
  bytes() {
    const { encoding, value, unindented } = this.form;
    try {
      return encoding === "text" ? fromText(laidOutLike(unindented, value)) : fromBase64(value);
    } catch {
      throw new Error("the value is not valid Base64");
    }
  }

  /** Records the text that the user has typed into the field "name", "value" or "ttl". */
  type(field, text) {
    this.form[field] = text;
    this.#changes.set(field, Symbol());
    if (field === "value" && this.found?.values.length > 1) this.#fillTtl();
    if (this.outcome?.[0] === "good") this.outcome = null;
    this.#onChange();
  }

  setEncoding(encoding) {
    try {
      const fields = valueFields(this.bytes(), encoding);
      if (fields.encoding !== encoding) throw new Error("the value is not plain text");
      Object.assign(this.form, fields);
    } catch (error) {
      this.outcome = ["warn", `The encoding stays Base64, because ${error.message}.`];
    }
    this.#onChange();
  }

  chooseSibling(index) {
    this.#changes.delete("value");
    this.#fill(index);
    this.#changes.set("value", CHOSEN_SIBLING);
    this.#fillTtl();
    this.#onChange();
  }

  discard() {
    this.#changes.clear();
    this.outcome = null;
    if (this.found) this.#fill(0);
    this.#onChange();
  }

  /** Reads the key through the coordinator `node`. The fields that the user has changed keep their text. */
  async load(node) {
    const read = (this.#lastRead = keyRequest("GET", { keyspace: this.keyspace, key: this.key, node }));
    const found = await read.catch((error) => error);
    if (read !== this.#lastRead) return;
    this.readError = found instanceof Error ? found : null;
    if (!this.readError) {
      // If the key has gone, the form has the last copy of the value and the TTL that the draft belongs to.
      if (this.hasDraft && this.form.source && !exists(found)) {
        for (const field of ["value", "ttl"]) if (!this.#changes.has(field)) this.#changes.set(field, Symbol());
      }
      [this.found, this.#foundAt] = [found, Date.now()];
      this.#fill(0);
    }
    this.#onChange();
  }

  /** Saves the form. `mayReplace` is asked with the stored values and the new one, and can cancel the write. */
  save(node, mayReplace) {
    const [shown, { ttl }, hasNewTtl, hasNewValue] = [this.found, this.form, this.#changes.has("ttl"), this.#changes.has("value")];
    const [typedMs, ttlSources] = [ttl ? Math.ceil(Number(ttl) * 1000) : null, this.#ttlSources()];
    const put = async (place, body) => {
      const now = await this.#readUnchanged(place, shown, hasContext);
      // A touch keeps the version, so a TTL that the user has not edited may be outdated.
      const ttls = now.ttls_ms.filter((_, index) => now.values.length === 1 || isAmong(now.values[index], ttlSources));
      const keptMs = longest(ttls.map((ms) => (ms === null ? null : Math.max(1, ms))));
      // Without a context or a revision, a plain put would replace a key that another client creates meanwhile.
      const method = exists(now) || hasContext(now) || now.rev !== null ? "PUT" : "POST";
      const written = await keyRequest(method, place, { body, ttl_ms: hasNewTtl || !ttls.length ? typedMs : keptMs, version: shown ?? now });
      this.form.source = body;
      return written;
    };
    return this.#write("save", node, async () => {
      if (shown?.values.length > 1 && !hasNewValue) throw new Error("choose a sibling or type the merged value first");
      const body = this.bytes();
      // Writing the shown value again would undo the increments that arrive at the same moment.
      const keepsValue = hasNewValue ? this.#isStored(body) : shown?.values.length === 1;
      if (keepsValue && hasNewTtl) return (place) => this.#touch(place, shown, typedMs);
      if (keepsValue && shown.etag === null) return (place) => this.#readUnchanged(place, shown, () => !hasNewValue);
      return (await mayReplace(shown?.values ?? [], body)) && ((place) => put(place, body));
    });
  }

  /** Deletes the key if `mayDelete` resolves to true. */
  delete(node, mayDelete) {
    const shown = this.found;
    const remove = async (place) => {
      await this.#readUnchanged(place, shown, hasContext);
      return keyRequest("DELETE", place, { version: shown });
    };
    return this.#write("delete", node, async () => (await mayDelete()) && remove);
  }

  async #touch(place, shown, ttl_ms) {
    // In a typed or unversioned keyspace, the TTL belongs to the key. A counter that keeps changing could otherwise never get one.
    const isForAnyValue = (shown.is_typed || shown.etag === null) && !this.hasTypedValue;
    await this.#readUnchanged(place, shown, () => isForAnyValue);
    const written = await keyRequest("PATCH", place, { ttl_ms, rev: isForAnyValue ? null : shown.rev });
    if (!written.touched) throw new Error(CHANGED);
    return written;
  }

  /** Reads the key, and throws unless it is still as `shown`. A newer version is accepted if both are `mayDiffer`. */
  async #readUnchanged(place, shown, mayDiffer) {
    const now = await readBeforeWrite(place);
    if (!shown) {
      if (exists(now)) throw new Error("this key exists already; open it from the list");
    } else if (exists(shown) && !exists(now)) {
      throw new Error("the key has expired or was deleted. To create it again, press Reload first");
    } else if (!(mayDiffer(shown) && mayDiffer(now)) && (shown.etag !== now.etag || content(shown) !== content(now))) {
      throw new Error(CHANGED);
    }
    return now;
  }

  /**
   * Runs one write at a time, and resolves to whether the key was written.
   * `prepare` resolves to the function that sends the write, or to false if the user cancels it.
   */
  async #write(kind, node, prepare) {
    if (this.isWriting) return false;
    const [sent, place] = [new Map(this.#changes), { keyspace: this.keyspace, key: this.key ?? fromText(this.form.name), node }];
    this.outcome = null;
    this.#onChange();
    try {
      const send = await prepare();
      if (!send) return false;
      this.isWriting = true;
      this.#onChange();
      const written = await send(place);
      this.key = place.key;
      for (const [field, token] of sent) if (this.#changes.get(field) === token) this.#changes.delete(field);
      const draft = { ...this.form };
      await this.load(node);
      if (kind === "delete" && exists(this.found) && !this.hasDraft) {
        [this.form, this.#changes] = [draft, sent];
        this.#fill(0);
      }
      this.outcome = this.#success(kind, written);
      return true;
    } catch (error) {
      this.outcome = ["bad", writeFailure(error.code === "conflict" ? new Error(CHANGED) : error)];
      return false;
    } finally {
      this.isWriting = false;
      this.#onChange();
    }
  }

  #success(kind, { degraded }) {
    const done = kind === "save" ? "Saved" : "Deleted";
    if (kind === "delete" && !this.readError && exists(this.found)) {
      return ["warn", "The key still exists, because a newer write has survived the deletion."];
    }
    if (kind === "save" && !this.readError && !exists(this.found)) return ["warn", "Saved, but the key has already expired or been deleted."];
    if (!this.readError && this.found.values.length > 1) return ["warn", "Saved beside another client's write, so the key has siblings."];
    const later = this.hasDraft ? " Your later changes are not saved yet." : "";
    return [degraded || later ? "warn" : "good", `${done}${degraded ? " on fewer replicas than the keyspace asks for" : ""}.${later}`];
  }

  #isStored(bytes) {
    return bytes !== null && this.found?.values.length === 1 && !isCollection(this.found) && isEqual(fromJson(this.found.values[0]), bytes);
  }

  /** Fills the fields that the user has not changed from one of the stored values. */
  #fill(index) {
    const data = this.found.values[index];
    const source = data === undefined ? null : fromJson(data);
    if (!this.#changes.has("value")) Object.assign(this.form, { source }, valueFields(source ?? new Uint8Array()));
    this.#fillTtl();
  }

  /** Returns the stored values whose TTL a write keeps. A merged value lives as long as any of the siblings. */
  #ttlSources() {
    return this.#changes.get("value") === CHOSEN_SIBLING && this.form.source ? [this.form.source] : (this.found?.values ?? []).map(fromJson);
  }

  #fillTtl() {
    if (this.#changes.has("ttl")) return;
    const [{ values }, sources] = [this.found, this.#ttlSources()];
    const ms = longest(values.flatMap((data, index) => (values.length === 1 || isAmong(data, sources) ? [this.remainingMs(index)] : [])));
    this.form.ttl = ms === null ? "" : String(Math.max(1, Math.ceil(ms / 1000)));
  }
}
