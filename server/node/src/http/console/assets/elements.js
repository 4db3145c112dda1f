// Elements of the page. Strings always become text nodes, so a name that a tenant chose cannot become markup.

const SVG_TAGS = new Set(["svg", "g", "path"]);
const UNPRINTABLE = /[\p{Cc}\u2028-\u202e\u2066-\u2069]/gu;
const ESCAPES = { "\n": "\\n", "\r": "\\r", "\t": "\\t" };

/** Creates an element from "tag.class.class". Attributes and children that are null, undefined or false are left out. */
export function element(selector, attributes, ...children) {
  const [tag, ...classes] = selector.split(".");
  const node = SVG_TAGS.has(tag)
    ? document.createElementNS("http://www.w3.org/2000/svg", tag)
    : document.createElement(tag);
  node.classList.add(...classes);
  for (const [name, value] of Object.entries(attributes)) {
    if (isPresent(value)) setAttribute(node, name, value);
  }
  node.append(...children.flat(3).filter(isPresent).map(escapeText));
  return node;
}

/** Escapes the characters in a text that `hearth status` escapes. They could reverse the text around a name. */
function escapeText(child) {
  if (typeof child !== "string") return child;
  return child.replace(UNPRINTABLE, (character) => ESCAPES[character] ?? `\\u{${character.codePointAt(0).toString(16)}}`);
}

/** Gives `parent` these children. Existing nodes are changed in place, so focus, selection and scroll positions stay. */
export function update(parent, ...children) {
  patchChildren(parent, element("div", {}, ...children));
}

/** A section with a title, the nodes that its numbers cover, and a sentence about them. */
export function card({ id, title, scope, note, isWide }, ...content) {
  const titleId = `${id}-title`;
  const heading = element(
    "div.heading",
    {},
    element("h2", { id: titleId }, title),
    scope && element("span.scope", {}, scope),
  );
  return element(
    isWide ? "section.card.wide" : "section.card",
    { id, "aria-labelledby": titleId },
    heading,
    note && element("p", {}, note),
    ...content,
  );
}

/** A large figure with its title and its unit, and below it possibly a bar, and a detail. */
export function tile({ id, title, figure, unit = "", bar = null, detail }) {
  return element(
    "div",
    { id },
    element("dt", {}, title),
    element("dd.figure", {}, figure, " ", small(unit)),
    element("dd", {}, bar, small(detail)),
  );
}

/** The content of a section whose numbers are unknown. */
export function unknown(cause) {
  return element("p.empty", {}, element("strong", {}, "Unknown: "), cause);
}

/**
 * A table, or the text `empty` if it has no rows. Each column has a `title`, a function `cell` that returns its content
 * for a row, and possibly `classes`, such as ".number.optional". On a narrow screen, each row of a table that `isWide`
 * becomes a block of labelled cells.
 */
export function table({ label, rows, columns, empty, isWide }) {
  if (rows.length === 0) return element("p.empty", {}, empty);

  const titles = columns.map(({ title, classes = "" }) => element(`th${classes}`, { scope: "col" }, title));
  const head = element("thead", {}, element("tr", {}, titles));
  const bodyRows = rows.map((row) => tableRow(row, columns));
  const body = element("tbody", {}, bodyRows);
  return element(
    "div.scroll",
    { tabindex: 0, role: "group", "aria-label": label },
    element(isWide ? "table.stacked" : "table", { "aria-label": label }, head, body),
  );
}

/** A row of a table. Its first cell is the header of the row. */
function tableRow(row, columns) {
  const [firstColumn, ...otherColumns] = columns;
  const header = element("th", { scope: "row" }, firstColumn.cell(row));
  const cells = otherColumns.map(({ title, classes = "", cell }) =>
    element(`td${classes}`, { "data-title": title }, cell(row)),
  );
  return element("tr", {}, header, cells);
}

/** A bar that repeats a number next to it, and is therefore hidden from screen readers. */
export function meter(fraction) {
  // An unknown fraction is NaN, and leaves the bar empty.
  const widthPercent = 100 * (fraction || 0);
  return element("span.meter", { "aria-hidden": "true" }, element("span", { style: `width: ${widthPercent}%` }));
}

/** A bar with a text next to it. */
export function gauge(fraction, text) {
  return element("span.gauge", {}, meter(fraction), element("span", {}, text));
}

/** A command for a shell. */
export function command(text) {
  return element("code.command", {}, text);
}

export function small(...text) {
  return element("small", {}, ...text);
}

export function paragraph(...text) {
  return element("p", {}, ...text);
}

/** A text of this page, in which `backticks` enclose code. */
export function prose(text = "") {
  // Every second part is between two backticks.
  return text.split("`").map((part, index) => (index % 2 === 1 ? element("code", {}, part) : part));
}

/** A name of any length, which wraps. */
export function name(text) {
  return element("span.name", {}, text);
}

function isPresent(value) {
  return value !== null && value !== undefined && value !== false;
}

function setAttribute(node, name, value) {
  // The content security policy refuses the attribute `style`, but allows the property.
  if (name === "style") node.style.cssText = value;
  else node.setAttribute(name, value);
}

/** Makes the children of `parent` equal to those of `wanted`. Nodes without a counterpart are moved out of `wanted`. */
function patchChildren(parent, wanted) {
  // Children whose id has disappeared are removed first, so that the children after them meet their counterparts.
  const wantedIds = new Set([...wanted.children].map((child) => child.id));
  for (const child of [...parent.children]) {
    if (child.id && !wantedIds.has(child.id)) child.remove();
  }

  const wantedChildren = [...wanted.childNodes];
  for (const [index, wantedChild] of wantedChildren.entries()) {
    const existing = parent.childNodes[index] ?? null;
    const isCounterpart = existing?.nodeName === wantedChild.nodeName && existing.id === wantedChild.id;
    if (isCounterpart) patch(existing, wantedChild);
    else parent.insertBefore(wantedChild, existing);
  }

  while (parent.childNodes.length > wantedChildren.length) parent.lastChild.remove();
}

/** Makes the text, the attributes and the children of `node` equal to those of `wanted`. */
function patch(node, wanted) {
  if (node.nodeType === Node.TEXT_NODE) {
    if (node.data !== wanted.data) node.data = wanted.data;
    return;
  }
  for (const name of node.getAttributeNames()) {
    if (!wanted.hasAttribute(name)) node.removeAttribute(name);
  }
  for (const { name, value } of wanted.attributes) {
    if (node.getAttribute(name) !== value) setAttribute(node, name, value);
  }
  // After the viewer has changed an input, its value no longer follows the attribute.
  if (node.nodeName === "INPUT") node.value = wanted.value;
  patchChildren(node, wanted);
}
