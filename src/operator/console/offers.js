// Decides which actions the page offers. It omits those that are bound to fail, but the leader
// has the last word, and checks each change again.

const voters = () => status.Servers.filter((server) => server.Role === "voter");
const isHealthy = (server) => server.Responds === true && !server.Problem;

/** Returns why no action is possible on any server, or null. */
function whyNoActions() {
  if (group) return "The servers themselves place the groups and their leaders.";
  if (!hasLeader()) return "Members and the leader can be changed only while a leader responds.";
  if (!status.MayManage) return "Changes need a token with the permission Management.";
  if (status.Joint) return "Further changes are possible when the current one has ended.";
  return null;
}

/**
 * Returns the actions for a server. Each has a `label` for its button, a `question` to confirm, and
 * a message for when it is `done`. It has either a `change` of the members, or a new `leader`.
 */
function offersFor(server) {
  if (whyNoActions()) return [];
  return server.Role === "learner" ? offersForLearner(server) : offersForVoter(server);
}

function offersForVoter(server) {
  const name = nameOf(server);
  const offers = [];
  if (!server.Leader && isHealthy(server)) {
    offers.push({
      label: "Make leader",
      question: `Make ${name} the leader?`,
      done: `${name} is the leader.`,
      leader: server,
    });
  }

  // A witness needs exactly two voters, so a pair can only replace one.
  if (status.HasWitness || !hasHealthyQuorum(votersWithout(server))) return offers;
  offers.push({
    label: "Demote",
    question: `Make ${name} a learner?`,
    done: `${name} is a learner.`,
    change: { Demote: server.ID },
  });
  return [...offers, removalOf(server)];
}

function offersForLearner(server) {
  if (!isHealthy(server)) return [removalOf(server)];

  const name = nameOf(server);
  const offers = [];
  if (!status.HasWitness && hasHealthyQuorum([...voters(), server])) {
    offers.push({
      label: "Promote",
      question: `Make ${name} a voter?`,
      done: `${name} is a voter.`,
      change: { Promote: server.ID },
    });
  }
  for (const old of voters().filter((voter) => hasHealthyQuorum([...votersWithout(voter), server]))) {
    offers.push({
      label: `Replace ${nameOf(old)}`,
      question: `Replace ${nameOf(old)} by ${name}?`,
      done: `${name} has replaced ${nameOf(old)}.`,
      change: { Replace: { Old: old.ID, New: server.ID } },
      removed: old,
    });
  }
  return [...offers, removalOf(server)];
}

function removalOf(server) {
  return {
    label: "Remove",
    question: `Remove ${nameOf(server)} from the cluster?`,
    done: `${nameOf(server)} was removed.`,
    change: { Remove: server.ID },
    removed: server,
  };
}

const votersWithout = (server) => voters().filter((voter) => voter.ID !== server.ID);
const hasHealthyQuorum = (servers) => servers.filter(isHealthy).length > servers.length / 2;
