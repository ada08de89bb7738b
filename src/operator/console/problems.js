// Says what has stopped working, and what the operator should do next.

const isSilent = (server) => server.Responds === false;

/** Returns whether a leader responds to this server, and can commit changes. */
const hasLeader = () => status.ToleratedFailures !== null && !status.MajorityLost;

function problem(text, ...advice) {
  return element("li", [element("strong", text), ...advice.map((step) => element("p", step))]);
}

function showProblems() {
  const problems = status.Removed ? [removal()] : [...clusterProblems(), ...serverProblems()];
  showItems("problems", problems);
}

/** Shows why the status cannot be read. */
function showFailedStatus(error) {
  const subject = group ? "group" : "cluster";
  const text = `The state of the ${subject} is unknown: ${causeOf(error)}.`;
  if (!isUnanswered(error)) {
    showItems("problems", [problem(text)]);
    return;
  }

  const others = otherServers();
  const where = others.length > 0 ? `: ${listOf(others)}` : "";
  const advice = `The other servers may still work. Open the console of one of them${where}. This page keeps trying.`;
  showItems("problems", [problem(text, advice)]);
}

function removal() {
  return problem(
    `${ownName()} was removed from the cluster, and no longer learns its state.`,
    `Open the console of another server. The last known members are ${listOf(otherServers())}.`,
    "You can stop this server. It can return only as a new one, without its data.",
  );
}

/** Returns the problems that concern all servers, the most urgent one first. */
function clusterProblems() {
  const problems = [];
  if (status.MajorityLost) problems.push(lostQuorum());
  if (status.Outage) problems.push(problem(`Commands fail: ${status.Outage}.`));
  if (status.Restore?.Step === "replacing") {
    problems.push(problem(
      "A backup is being restored, so commands are rejected.",
      "Wait for its end. If its upload has stalled, stop the client that sends it, and the old state stays.",
    ));
  }
  if (status.Comparison?.Difference) {
    problems.push(problem(`States differ: ${status.Comparison.Difference}.`));
  }
  if (status.Witness && status.Witness.State !== "ready") {
    problems.push(problem(`Witness: ${witnessText()}.`));
  }
  problems.push(...status.LostDisks.map((lost) => problem(`${lost.Text}.`)));
  if (status.Joint) problems.push(problem("A change of several voters is in progress."));
  return problems;
}

function lostQuorum() {
  const silent = listOf(status.Servers.filter((server) => isSilent(server) && server.Role === "voter"));
  const recover = group
    ? "Only if their disks are lost for good, restore this group from a backup."
    : "Only if their disks are lost for good, stop all servers, and run “kontiki data recover” "
      + "on one that has kept its data. That can lose acknowledged commands.";
  return problem(
    `${ownName()} accepts no commands, because it reaches no quorum of the voters.`,
    `Start ${silent}, or repair the network to them. The cluster then continues by itself. `
      + "If they are running, open their consoles: they may have a quorum without this server.",
    recover,
  );
}

/** Returns the problems of this server, and then those of the others. */
function serverProblems() {
  const problems = [];
  const own = ownName();
  // The lost quorum explains why this server is not ready, and names the silent servers.
  if (!status.Ready && !status.MajorityLost) problems.push(problem(`${own} is not ready: ${status.Health}.`));
  if (status.Overloaded) {
    problems.push(problem(
      `${own} is overloaded: commands arrive faster than it applies them.`,
      "It rejects the excess. Reduce the load, or give it more CPU time.",
    ));
  }
  if (status.SnapshotError) {
    problems.push(problem(`${own} cannot take snapshots, so its log grows: ${status.SnapshotError}.`));
  }
  if (status.MigrationError) {
    problems.push(problem(`The database keeps its old schema: ${status.MigrationError}.`));
  }

  for (const server of status.Servers) {
    const isExplained = status.MajorityLost && isSilent(server);
    if (server.Problem && !isExplained) {
      problems.push(problem(`${nameOf(server)} ${server.Problem}.`, ...adviceFor(server)));
    }
    if (server.HasCorruptFiles) {
      const advice = "Do not restart it before it has replaced them. Its disk may be failing.";
      problems.push(problem(`${nameOf(server)} has corrupt files.`, advice));
    }
  }
  if (status.TransportError) {
    problems.push(element("li", `The transport of ${own} reports: ${status.TransportError}.`));
  }
  return problems;
}

function adviceFor(server) {
  if (isSilent(server)) return ["Start it, or repair the network. If it is lost for good, replace it."];
  if (server.Problem === "has a full disk") return ["Enlarge its disk, or delete other files from it."];
  return ["Its log has the details."];
}

/** Shows the time in the zone of the browser, like those of the events. */
function witnessText() {
  const { AloneSince: since, Text: text } = status.Witness;
  return since ? text.replace(since, new Date(since).toLocaleString()) : text;
}
