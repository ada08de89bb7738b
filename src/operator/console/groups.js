// Lists the groups of a multi-group server.

const GROUPS_INTERVAL_MS = 5000;
const MAX_GROUPS = 20;

/** The last response to the request for the groups, or null. */
let groups = null;

async function refreshGroups() {
  try {
    groups = await requestJson("GET", "kontiki/groups");
    showGroups();
  } catch (error) {
    // Old data would look current.
    groups = null;
    find("found").replaceChildren();
    find("more").textContent = "";
    find("states").textContent = `The groups are unknown: ${causeOf(error)}.`;
  }
}

function showGroups() {
  if (!groups) return;
  const names = new Map(groups.Servers.map((server) => [server.ID, nameOf(server)]));
  const found = groups.Groups.map((one) => describeGroup(one, names)).filter(matchesSearch);
  showRows("found", found.slice(0, MAX_GROUPS).map(groupRow));

  const states = Object.entries(groups.States).map(([state, count]) => `${count.toLocaleString()} ${state}`);
  find("states").textContent = states.join(", ") || "There are no groups yet.";
  const omitted = found.length - MAX_GROUPS;
  find("more").textContent = omitted > 0 ? `${omitted.toLocaleString()} more. Search for them.` : "";
}

/** Returns the texts of a group's row. `names` has the name of each server by its id. */
function describeGroup(one, names) {
  const name = (id) => names.get(id) ?? id ?? "unknown";
  return {
    number: one.ID,
    kind: one.Kind,
    leader: name(one.Leader),
    servers: one.Servers.map(name).join(", "),
    state: `${one.Problem ?? one.State}${one.Settled ? "" : ", members are changing"}`,
    hasProblem: Boolean(one.Problem),
    isHere: one.State !== "elsewhere",
  };
}

function matchesSearch({ number, kind, leader, servers, state, hasProblem }) {
  if (find("problematic").checked && !hasProblem) return false;
  const wanted = find("search").value.trim().toLowerCase();
  return [number, kind, leader, servers, state].some((text) => text.toLowerCase().includes(wanted));
}

function groupRow({ number, kind, leader, servers, state, hasProblem, isHere }) {
  // This server cannot show the page of a group of which it has no replica.
  const link = element("a", number);
  link.href = `?group=${number}`;
  link.dataset.key = number;
  return element("tr", [
    cell("Number", isHere ? link : number),
    cell("Kind", kind),
    cell("Leader", leader),
    cell("Servers", servers),
    cell("State here", element("span", state, hasProblem ? "bad" : "")),
  ]);
}

find("search").oninput = showGroups;
find("problematic").onchange = showGroups;
