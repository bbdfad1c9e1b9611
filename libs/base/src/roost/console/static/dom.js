// Builds the page's elements. Untrusted values are always inserted as text, never as HTML.

/** @returns {any} the element, whose type only its id tells */
export const $ = (id) => document.getElementById(id);

export function make(tag, attributes = {}, ...children) {
  const element = document.createElement(tag);
  for (const [name, value] of Object.entries(attributes)) {
    if (name === "onclick") element.addEventListener("click", value);
    else if (value !== false) element.setAttribute(name, value);
  }
  element.append(...children);
  return element;
}

/** Set an element's styles and return it. The page's security policy forbids a style attribute. */
export function styled(element, styles) {
  Object.assign(element.style, styles);
  return element;
}

/**
 * Render one child per value, in order. Unchanged children stay in place, because a detached element loses its focus and any
 * pending key press or click.
 */
export function syncChildren(element, values, child) {
  const keys = values.map((value) => JSON.stringify(value));
  const staying = new Set(keys);
  for (const each of [...element.children]) if (!staying.has(each.drawn)) each.remove();
  values.forEach((value, index) => {
    const there = element.children[index];
    if (there?.drawn === keys[index]) return;
    const made = child(value);
    made.drawn = keys[index];
    element.insertBefore(made, there ?? null);
  });
  while (element.children.length > values.length) element.lastElementChild.remove();
}

/** Build one figure of a <dl>: its name, its value, and a note below the value. */
export function tile(figure) {
  const [name, value, ...note] = figure;
  return make("div", {}, make("dt", {}, name), make("dd", {}, value, make("small", {}, ...note)));
}

const ID_TAIL = 6; // characters at the end of a request id that always stay visible

/** Build a button that shows a request id on one line. If the id does not fit, its middle is elided. */
export function requestIdButton(id, onclick) {
  const characters = [...id];
  const parts = [characters.slice(0, -ID_TAIL), characters.slice(-ID_TAIL)].map((part) => make("span", {}, part.join("")));
  return make("button", { type: "button", class: "link id", title: id, "aria-label": id, onclick }, ...parts);
}

/** Give `element` these children, but keep those that are equal already, with their focus and selection. */
export function patch(element, children) {
  const nodes = children.map((child) => (child instanceof Node ? child : document.createTextNode(child)));
  nodes.forEach((node, index) => {
    const there = element.childNodes[index];
    if (node instanceof HTMLDetailsElement && there instanceof HTMLDetailsElement) node.open = there.open;
    if (!there) element.append(node);
    else if (!there.isEqualNode(node)) there.replaceWith(node);
  });
  while (element.childNodes.length > nodes.length) element.lastChild.remove();
}

/** Build a bar of `parts`, each a class, an amount and a title, out of `whole`. The text beside it must say the same. */
export function bar(parts, whole) {
  const part = ([kind, amount, title = false]) => styled(make("span", { class: kind, title }), { width: `${(100 * amount) / (whole || 1)}%` });
  return make("div", { class: "bar", "aria-hidden": "true" }, ...parts.map(part));
}

/** Build the legend of a bar from each part's class, name and amount as text. */
export function legendOf(parts) {
  const line = ([kind, name, amount]) => make("li", {}, make("span", {}, make("i", { class: `swatch ${kind}` }), name), make("span", {}, amount));
  return make("ul", { class: "parts" }, ...parts.map(line));
}

/** Build a button that copies an element's text. Without a secure connection, browsers only let it select the text. */
export function copyButton(element, subject) {
  const button = make("button", { type: "button", "aria-label": `Copy ${subject}`, "aria-live": "polite" }, "Copy");
  button.addEventListener("click", async () => {
    getSelection().selectAllChildren(element);
    const isCopied = await navigator.clipboard?.writeText(element.textContent).then(() => true, () => false);
    button.textContent = isCopied ? "Copied" : "Press Ctrl+C";
    button.ariaLabel = isCopied ? `Copied ${subject}` : `Press Ctrl+C to copy ${subject}`;
  });
  return button;
}
