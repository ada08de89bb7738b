// Creates and updates the elements of the page.

const find = (id) => document.getElementById(id);

/** Creates an element. Text from servers never becomes markup. */
function element(name, content, className = "") {
  const created = document.createElement(name);
  created.append(...[content].flat());
  if (className) created.className = className;
  return created;
}

/** Creates a cell of a table. Phones show `label` instead of the header of its column. */
function cell(label, content) {
  const created = element("td", content);
  created.dataset.label = label;
  return created;
}

/** Replaces the items of a list if they have changed. Screen readers announce each replacement. */
function showItems(id, items) {
  const list = find(id);
  if (list.innerHTML !== element("ul", items).innerHTML) list.replaceChildren(...items);
  list.hidden = items.length === 0;
}

/** Shows the rows of a table. The focus stays on its control, and never moves to another one. */
function showRows(id, rows) {
  const body = find(id);
  const focused = body.contains(document.activeElement) ? document.activeElement : null;
  if (body.children.length === rows.length) {
    rows.forEach((row, number) => updateRow(body.children[number], row));
  } else {
    body.replaceChildren(...rows);
  }
  if (focused && !focused.isConnected) focusControl(id, focused.dataset.key);
}

/** Replaces only the cells that have changed, so that a click on a button is not lost. */
function updateRow(shown, row) {
  [...row.children].forEach((next, column) => {
    const old = shown.children[column];
    if (old.outerHTML !== next.outerHTML) old.replaceWith(next);
  });
}

/** Focuses the control with this key in a table, or the title of the table if it is gone. */
function focusControl(id, key) {
  const body = find(id);
  const control = [...body.querySelectorAll("a, button")].find((one) => one.dataset.key === key);
  const title = find(body.closest("table").getAttribute("aria-labelledby"));
  (control ?? title).focus({ preventScroll: true });
}

const nameOf = (server) => server.Name || server.Address;
const byName = (one, other) => nameOf(one).localeCompare(nameOf(other), "en", { numeric: true });
const listOf = (servers) => new Intl.ListFormat("en").format(servers.toSorted(byName).map(nameOf));
const milliseconds = (time) => `${time < 10 ? time.toFixed(1) : Math.round(time)} ms`;
