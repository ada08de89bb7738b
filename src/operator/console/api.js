// Sends requests to the operator API of the server that has served the page.

const TIMEOUT_MS = 15000;
const TOKEN_REJECTED = "Permission denied";

/** The group that the page shows, or null for the cluster of the servers. */
const group = new URLSearchParams(location.search).get("group");

/** A response with an error status. Any other error of a request means that none has arrived. */
class ApiError extends Error {
  constructor(response, text) {
    // A proxy responds with a page, which would be unreadable as a message.
    const isText = response.headers.get("Content-Type")?.startsWith("text/plain");
    super((isText && text.trim()) || `the response has status ${response.status}`);

    // A token does not help if a proxy or the check of the origin has rejected the request.
    this.needsToken = response.status === 403 && text === TOKEN_REJECTED;
    this.isFromProxy = response.status >= 502 && !isText;
    this.hadNoEffect = response.status < 500 || response.headers.get("kontiki-outcome") === "not-applied";
  }
}

/** Sends a request with the token of the user. The URL is relative, because the API may be nested. */
async function request(method, path, { body, signal = AbortSignal.timeout(TIMEOUT_MS) } = {}) {
  if (group) path += `${path.includes("?") ? "&" : "?"}group=${encodeURIComponent(group)}`;

  // Headers contain bytes, and the server expects UTF-8.
  const token = new TextEncoder().encode(sessionStorage.getItem("token") ?? "");
  const headers = token.length > 0 ? { "X-Nomad-Token": String.fromCharCode(...token) } : {};

  const options = { method, headers, signal, body: body && JSON.stringify(body) };
  const response = await fetch(`../v1/${path}`, options);
  if (!response.ok) throw new ApiError(response, await response.text());
  return response;
}

async function requestJson(method, path, body) {
  const response = await request(method, path, { body });
  return response.json();
}

/** Returns whether a request has failed because the server was not reached, or did not respond. */
const isUnanswered = (error) => !(error instanceof ApiError) || error.isFromProxy;

/** Returns the cause of a failed request. The messages of browsers would not name it. */
function causeOf(error) {
  return isUnanswered(error) ? `${ownName()} does not respond` : error.message;
}
