// Reads the status every second, and lets the other files show it.

const STATUS_INTERVAL_MS = 1000;

/** The last status that the server has sent, or null. It stays if a later request fails. */
let status = null;
/** The name of the server that serves this page. It is missing from the status after a removal. */
let knownName = null;
/** Counts the requests for the status. */
let statusRequests = 0;

const ownName = () => knownName ?? `the server at ${location.host}`;
const otherServers = () => status?.Servers.filter((server) => server.ID !== status.ID) ?? [];

async function refreshStatus() {
  const number = ++statusRequests;
  const [result] = await Promise.allSettled([requestJson("GET", "kontiki/status")]);
  // A later request has begun after an action, or with another token.
  if (number !== statusRequests) return;

  if (result.status === "fulfilled") {
    status = result.value;
    showStatus();
  } else {
    showFailure(result.reason);
  }
  showSignIn();
}

function showStatus() {
  const own = status.Servers.find((server) => server.ID === status.ID);
  if (own) knownName = nameOf(own);
  find("origin").textContent = `${status.Cluster}, as seen by ${ownName()}`;
  find("content").hidden = false;
  // What a removed server knows about the cluster is outdated.
  find("cluster").hidden = status.Removed;

  showProblems();
  showActivity();
  showServers();
  showBackup();
  showEvents();
  finishSignIn();

  if (status.HasGroups && find("groups").hidden) {
    find("groups").hidden = false;
    repeat(refreshGroups, GROUPS_INTERVAL_MS);
  }
}

function showFailure(error) {
  // Old data would look current.
  find("content").hidden = true;
  if (error.needsToken) {
    showItems("problems", []);
    handleRejectedToken();
  } else {
    showFailedStatus(error);
  }
}

/** Calls `refresh` again and again while the page is visible, with a pause after each call. */
async function repeat(refresh, pause) {
  try {
    if (!document.hidden) await refresh();
  } finally {
    setTimeout(repeat, pause, refresh, pause);
  }
}

if (group) {
  document.title = find("title").textContent = `Group ${group}`;
  find("back").hidden = false;
}
repeat(refreshStatus, STATUS_INTERVAL_MS);
