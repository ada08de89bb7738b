// Shows the throughput, the durations and the events of this server.

const MAX_SAMPLES = 120;

/** The applied log entries per second, for each refresh. */
const samples = [];
/** The status of the last refresh, and its time. */
let previous = null;

const entriesPerSecond = () => samples.at(-1) ?? 0;

function showActivity() {
  const now = performance.now();
  if (previous) {
    const seconds = (now - previous.now) / 1000;
    samples.push(Math.max(0, status.EntriesApplied - previous.status.EntriesApplied) / seconds);
    samples.splice(0, samples.length - MAX_SAMPLES);
  }
  showAverage("commit", "CommitMs", "Commits");
  showAverage("write", "LogWriteMs", "LogWrites");
  previous = { now, status };

  showChart();
  const { Comparison: comparison, EntriesApplied: applied } = status;
  find("compared").textContent = comparison ? new Date(comparison.Time).toLocaleString() : "never";
  // Log positions skip numbers, so they would mislead as counts.
  find("log").textContent =
    `Commands and other log entries applied since this server started: ${applied.toLocaleString()}`;
}

/** Shows the average duration since the last refresh. Only a leader commits entries. */
function showAverage(id, time, count) {
  const before = previous?.status ?? status;
  const operations = status[count] - before[count];
  find(id).textContent = operations > 0 ? milliseconds((status[time] - before[time]) / operations) : "–";
}

function showChart() {
  const rate = Math.round(entriesPerSecond()).toLocaleString();
  find("rate").textContent = samples.length > 0 ? rate : "–";

  const highest = Math.max(1, ...samples);
  const point = (sample, position) => `${position},${39 - 38 * sample / highest}`;
  find("chart").firstElementChild.setAttribute("points", samples.map(point).join(" "));
  find("chart").ariaLabel = `now ${rate}, at most ${Math.round(highest).toLocaleString()}`;
}

function showEvents() {
  const item = ({ Time: time, Text: text }) => element("li", `${new Date(time).toLocaleString()}: ${text}`);
  showItems("events", status.Events.map(item));
}
