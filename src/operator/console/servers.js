// Shows the leader and the table of the servers.

function showServers() {
  const tolerated = status.ToleratedFailures;
  find("tolerated").textContent = tolerated ?? "unknown";
  find("tolerated").className = tolerated === 0 ? "bad" : "";

  // Other servers may have a leader that this one cannot reach.
  const leader = status.Servers.find((server) => server.Leader);
  find("leader").textContent = leader ? `${nameOf(leader)} (term ${status.Term})` : "none known";

  find("no-actions").textContent = whyNoActions() ?? "";
  find("actions").hidden = whyNoActions() !== null;
  const witness = status.Witness ? [witnessRow()] : [];
  showRows("servers", [...status.Servers.toSorted(byName).map(serverRow), ...witness]);
}

function serverRow(server) {
  return element("tr", [
    element("td", [nameOf(server), element("small", `${server.Address} · ${server.ID}`)]),
    cell("Role", roleOf(server)),
    cell("State", stateOf(server)),
    cell("Log", logOf(server)),
    element("td", offersFor(server).map((offer) => actionButton(server, offer))),
  ]);
}

function witnessRow() {
  const isReady = status.Witness.State === "ready";
  const state = element("span", status.Witness.State.replaceAll("-", " "), isReady ? "good" : "bad");
  return element("tr", [
    element("td", "Witness"),
    cell("Role", status.HasWitness ? "tiebreaker" : "does not vote"),
    cell("State", isReady ? state : [state, element("small", witnessText())]),
    cell("Log", "has no log"),
    element("td", []),
  ]);
}

function roleOf(server) {
  const content = [server.Leader ? "leader" : server.Role];
  if (server.TargetRole !== server.Role) {
    const plans = { learner: "becomes a learner", none: "leaves", voter: "becomes a voter" };
    content.push(element("small", plans[server.TargetRole]));
  }
  const isUpgrade = status.Servers.some((other) => other.Version !== server.Version);
  if (isUpgrade) content.push(element("small", `version ${server.Version || "unknown"}`));
  return content;
}

function stateOf(server) {
  if (server.Problem) {
    const state = element("span", server.Problem, "bad");
    // A leader knows the length of a silence only if the server has responded to it before.
    const knowsSilence = isSilent(server) && server.MatchedIndex !== null && server.SilentMs !== null;
    if (!knowsSilence) return state;
    return [state, element("small", `for ${Math.round(server.SilentMs / 1000).toLocaleString()} s`)];
  }
  if (!server.Responds) return "unknown";

  const state = element("span", "responds", "good");
  if (server.RoundTripMs === null) return state;
  return [state, element("small", `round trip ${milliseconds(server.RoundTripMs)}`)];
}

function logOf(server) {
  const compared = status.Comparison?.Servers.find((other) => other.ID === server.ID);
  const comparison = compared ? [element("small", `last comparison: ${compared.Result}`)] : [];
  return [progressOf(server), ...comparison];
}

function progressOf(server) {
  if (server.Snapshot) {
    const { SentBytes: sent, TotalBytes: total } = server.Snapshot;
    return `receives a snapshot: ${total ? Math.floor(100 * sent / total) : 0} %`;
  }
  if (!hasLeader()) return "unknown";
  if (server.Leader) return "up to date";

  const missing = server.MissingEntries;
  if (missing === null) return "unknown";
  // The entries of one second may still be on their way to a server that responds.
  const inFlight = server.Responds ? entriesPerSecond() : 0;
  if (missing <= inFlight) return "up to date";
  return missing === 1 ? "1 entry behind" : `${missing.toLocaleString()} entries behind`;
}
