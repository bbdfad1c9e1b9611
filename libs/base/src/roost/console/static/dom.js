// Builds the page's elements. Untrusted values are always inserted as text, never as HTML.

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
export const styled = (element, styles) => (Object.assign(element.style, styles), element);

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
export const tile = ([name, value, ...note]) => make("div", {}, make("dt", {}, name), make("dd", {}, value, make("small", {}, ...note)));

const ID_TAIL = 6; // characters at the end of a request id that always stay visible

/** Build a button that shows a request id on one line. If the id does not fit, its middle is elided. */
export function requestIdButton(id, onclick) {
  const characters = [...id];
  const parts = [characters.slice(0, -ID_TAIL), characters.slice(-ID_TAIL)].map((part) => make("span", {}, part.join("")));
  return make("button", { type: "button", class: "link id", title: id, "aria-label": id, onclick }, ...parts);
}
