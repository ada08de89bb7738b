// Runs the actions of the operator. Each one ends as done, refused or unknown.

/** The dialog may open below the finger, where the second half of a double tap would confirm it. */
const CONFIRM_DELAY_MS = 1000;

function actionButton(server, offer) {
  const button = element("button", offer.label);
  button.ariaLabel = `${offer.label}: ${nameOf(server)}`;
  button.dataset.key = JSON.stringify(offer.change ?? { Leader: offer.leader.ID });
  button.onclick = () => runAlone(offer, button.dataset.key);
  return button;
}

/** Runs one action at a time. Otherwise, a dialog could change while the user confirms it. */
async function runAlone(offer, key) {
  const table = find("servers");
  if (table.ariaBusy === "true") return;
  table.ariaBusy = "true";
  find("outcome").hidden = true;

  const outcome = await run(offer);
  table.ariaBusy = "false";
  if (outcome) {
    showOutcome(outcome);
    refreshStatus();
  } else {
    focusControl("servers", key);
  }
}

/** Previews, confirms and performs an action. Returns its outcome, or null if it was cancelled. */
async function run(offer) {
  let plan;
  try {
    plan = offer.change ? await planChange(offer) : planTransfer(offer);
  } catch (error) {
    return refused(error);
  }

  const isConfirmed = await ask(offer, plan.effects);
  if (!isConfirmed) return null;

  showOutcome({ text: "Waiting for the cluster…", className: "quiet" });
  try {
    await plan.perform();
    return { text: `Done: ${offer.done}`, className: "good" };
  } catch (error) {
    return error.hadNoEffect ? refused(error) : unknown(error);
  }
}

function refused(error) {
  return { text: `Refused: ${causeOf(error)}. Nothing was changed.`, className: "bad" };
}

function unknown(error) {
  const advice = "The change may have been made. Check the list of servers before you try again.";
  return { text: `Outcome unknown: ${causeOf(error)}. ${advice}`, className: "bad" };
}

/** Shows an outcome. It gets the focus, because the button of the action may be gone. */
function showOutcome({ text, className }) {
  const outcome = find("outcome");
  outcome.textContent = text;
  outcome.className = className;
  outcome.hidden = false;
  // A screen reader reads the text only when the focus arrives.
  outcome.blur();
  outcome.focus();
}

/** Returns the effects of a change of the members, as the leader previews it, and a function that makes it. */
async function planChange({ change, removed }) {
  const preview = await requestJson("PUT", "kontiki/membership", { Change: change, DryRun: true });
  const effects = [
    `Voters now: ${listOf(voters())}`,
    `Voters afterwards: ${listOf(preview.Servers.filter((server) => server.TargetRole === "voter"))}`,
    `Servers that may still fail afterwards: ${preview.ToleratedFailures ?? "unknown"}`,
  ];
  if (removed) effects.push(`${nameOf(removed)} can return only as a new server, without its data.`);
  if (removed?.ID === status.ID) {
    effects.push(`${nameOf(removed)} serves this page. Afterwards, open the console of another server.`);
  }

  // With the index, the change is refused if the members have changed since the preview.
  const perform = () => requestJson("PUT", "kontiki/membership", { Change: change, Index: preview.Index });
  return { effects, perform };
}

function planTransfer({ leader }) {
  const perform = () => request("PUT", `operator/raft/transfer-leadership?id=${leader.ID}`);
  return { effects: ["Commands wait until the new leader is elected."], perform };
}

/** Shows the question of an action, and its effects. Returns whether the user confirms. */
async function ask({ question, label }, effects) {
  find("question").textContent = question;
  find("effects").replaceChildren(...effects.map((effect) => element("li", effect)));
  const confirm = find("confirm");
  confirm.textContent = label;
  confirm.disabled = true;
  const delay = setTimeout(() => { confirm.disabled = false; }, CONFIRM_DELAY_MS);

  const dialog = find("dialog");
  dialog.returnValue = "";
  dialog.showModal();
  await new Promise((resolve) => { dialog.onclose = resolve; });
  clearTimeout(delay);
  return dialog.returnValue === "yes";
}

/** Offers a backup, or without a leader, the state of this server. */
function showBackup() {
  // Each group has its own backup.
  find("backups").hidden = Boolean(status.HasGroups);
  find("backup").hidden = !status.MaySaveBackup;
  find("backup").textContent = hasLeader() ? "Download a backup" : "Download this server’s state";

  let note = "";
  if (!status.MaySaveBackup) {
    note = "A backup needs a token with the permission SnapshotSave.";
  } else if (!hasLeader()) {
    note = `Without a leader, the state of ${ownName()} may be stale: it may lack acknowledged commands.`;
  }
  find("backup-note").textContent = note;
}

/** Downloads a backup, and returns the name of its file. */
async function downloadBackup(isStale) {
  // A large backup may take hours, so the request has no timeout.
  const response = await request("GET", `operator/snapshot${isStale ? "?stale" : ""}`, { signal: null });
  const time = new Date().toISOString().replaceAll(":", "-");

  const link = element("a", "");
  link.href = URL.createObjectURL(await response.blob());
  link.download = `${isStale ? "stale-" : ""}backup-${group ? `group-${group}-` : ""}${time}.tgz`;
  link.click();
  URL.revokeObjectURL(link.href);
  return link.download;
}

find("backup").onclick = async () => {
  // `disabled` would take the focus away.
  const button = find("backup");
  if (button.ariaDisabled === "true") return;
  button.ariaDisabled = "true";

  const result = find("backup-result");
  result.textContent = "Downloading…";
  try {
    result.textContent = `Done: downloaded ${await downloadBackup(!hasLeader())}.`;
  } catch (error) {
    result.textContent = `No backup was saved: ${causeOf(error)}.`;
  }
  button.ariaDisabled = "false";
};
