// DOM helpers. They create only text nodes and attributes, so displayed names are never parsed as HTML.

/** Create an element. `on` maps events to listeners, other keys are attributes, and null children are skipped. */
export function h(tag, attributes = {}, ...children) {
  const element = document.createElement(tag);
  for (const [name, value] of Object.entries(attributes)) {
    if (value === null || value === undefined || value === false) continue;
    if (name === "on") {
      for (const [event, listener] of Object.entries(value)) element.addEventListener(event, listener);
    } else {
      element.setAttribute(name, value === true ? "" : String(value));
    }
  }
  element.append(...children.flat().filter((item) => item !== null && item !== undefined));
  return element;
}

export const byId = (id) => document.getElementById(id);

/** Show a message, or hide the element if the message is empty. Screen readers do not repeat an unchanged one. */
export function showMessage(element, sentence) {
  if (element.textContent !== sentence) element.textContent = sentence;
  element.hidden = !sentence;
}

/** Set the text only if it differs, so that screen readers do not announce it again. */
export function setText(element, sentence) {
  if (element.textContent !== sentence) element.textContent = sentence;
}

/**
 * Update the children of `parent` to match `rows`. Unchanged rows keep their elements, focus and expanded state.
 * `render` returns the elements of one row. In a replaced row, focus is restored through `data-focus`.
 */
export function reconcile(parent, rows, keyOf, render) {
  const focusKey = parent.contains(document.activeElement) ? document.activeElement.dataset.focus : undefined;
  const before = parent.rowsByKey ?? new Map();
  const after = new Map();
  for (const row of rows) {
    const key = keyOf(row);
    const serialized = JSON.stringify(row);
    const previous = before.get(key);
    after.set(key, previous?.serialized === serialized ? previous : { serialized, elements: render(row) });
  }
  const wanted = [...after.values()].flatMap((item) => item.elements);
  wanted.forEach((element, index) => {
    if (parent.children[index] !== element) parent.insertBefore(element, parent.children[index] ?? null);
  });
  while (parent.children.length > wanted.length) parent.lastElementChild.remove();
  parent.rowsByKey = after;
  if (focusKey !== undefined && !parent.contains(document.activeElement)) {
    [...parent.querySelectorAll("[data-focus]")].find((item) => item.dataset.focus === focusKey)?.focus();
  }
}

/** Wrap an async function so that a call resolves to null if a newer call started before it finished. */
export function latestOnly(request) {
  let number = 0;
  return async (...args) => {
    const requestId = ++number;
    const result = await request(...args);
    return requestId === number ? result : null;
  };
}

/** Delay `callback` until there have been no calls for `milliseconds`. */
export function debounce(callback, milliseconds = 250) {
  let timer;
  return () => {
    clearTimeout(timer);
    timer = setTimeout(callback, milliseconds);
  };
}

/** Create a table. A header that starts with "#" marks a numeric column. */
export function table(caption, headers, rows) {
  const numbers = headers.map((header) => header.startsWith("#"));
  const number = (index) => (numbers[index] ? "number" : null);
  const headerCell = (header, index) => h("th", { scope: "col", class: number(index) }, header.replace("#", ""));
  return h(
    "div",
    { class: "scroll", role: "region", "aria-label": caption, tabindex: 0 },
    h(
      "table",
      {},
      h("caption", {}, caption),
      h(
        "thead",
        {},
        h("tr", {}, headers.map(headerCell)),
      ),
      h(
        "tbody",
        {},
        rows.map((row) => h("tr", {}, row.map((cell, index) => h("td", { class: number(index) }, cell)))),
      ),
    ),
  );
}
