// Building and updating the page. Strings always become text nodes, never markup.

export const byId = (id) => document.getElementById(id);

function filled(element, attributes, children) {
  for (const [name, value] of Object.entries(attributes)) {
    if (value !== false && value != null) element.setAttribute(name, value);
  }
  element.append(...present(children));
  return element;
}

const present = (children) => children.flat(Infinity).filter((child) => child !== false && child != null && child !== "");

export const html = (tag, attributes = {}, ...children) => filled(document.createElement(tag), attributes, children);

export const svg = (tag, attributes = {}, ...children) =>
  filled(document.createElementNS("http://www.w3.org/2000/svg", tag), attributes, children);

/** Gives `parent` these children. Existing nodes are reused, so that the focus and selected text survive. */
export function render(parent, ...children) {
  const wanted = present(children).map((child) => (child instanceof Node ? child : new Text(child)));
  wanted.forEach((next, index) => {
    const current = parent.childNodes[index];
    if (!current) parent.append(next);
    else if (current.nodeName !== next.nodeName) current.replaceWith(next);
    else if (!current.isEqualNode(next)) update(current, next);
  });
  while (parent.childNodes.length > wanted.length) parent.lastChild.remove();
}

function update(current, next) {
  if (current instanceof Text) {
    current.data = next.data;
    return;
  }
  for (const name of current.getAttributeNames()) if (!next.hasAttribute(name)) current.removeAttribute(name);
  for (const { name, value } of next.attributes) current.setAttribute(name, value);
  render(current, [...next.childNodes]);
}

/** Sets the options of a select from [value, label] pairs, and keeps its selection if possible. */
export function setOptions(select, options) {
  const selected = select.value;
  render(select, options.map(([value, label]) => html("option", { value }, label)));
  select.value = options.some(([value]) => value === selected) ? selected : (options[0]?.[0] ?? "");
}

/** Calls `action` with each clicked element below `parent` that has `attribute`. */
export function onClick(parent, attribute, action) {
  parent.addEventListener("click", (event) => {
    const target = event.target.closest(`[${attribute}]`);
    if (target) action(target, event);
  });
}

/** `tone` is "good", "warn", "bad" or "info". */
export const notice = (tone, ...content) => html("p", { class: `notice ${tone}` }, html("span", {}, content));

export const pill = (tone, text) => html("span", { class: `pill ${tone}` }, text);
