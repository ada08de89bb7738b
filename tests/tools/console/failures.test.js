// What the console shows while servers fail.

import assert from "node:assert/strict";
import { readFile } from "node:fs/promises";
import { test } from "node:test";
import { gunzipSync } from "node:zlib";

import { PHONE, open } from "./browser.js";
import { retry, startKv } from "./cluster.js";

test("without a quorum, the page gives advice, and offers only the state of its server", async (t) => {
  const [n1, n2, n3] = await startKv(t);
  await n1.request("PUT", "/kv/key", "a stored value");
  const ui = await open(t, n1.console);
  await ui.shows("#leader", "n1");
  await Promise.all([n2.kill(), n3.kill()]);

  await ui.shows("#problems li:first-child", "n1 accepts no commands");
  await ui.shows("#problems", /Start n2 and n3, or repair the network.*kontiki data recover/);
  await ui.shows("#leader", "none known");
  await ui.shows("#events", /no response from n[23], n[23](?! \()/);
  assert.deepEqual(await ui.offers(), []);
  await ui.screenshot("desktop-no-quorum");

  await ui.shows("#backup-note", "may be stale");
  const download = await ui.download();
  assert.match(download.suggestedFilename(), /^stale-backup-/);
  const archive = gunzipSync(await readFile(await download.path()));
  assert.ok(archive.includes(Buffer.from("a stored value").toString("hex")));

  const phone = await open(t, n1.console, PHONE);
  await phone.shows("#problems", "n1 accepts no commands");
  await phone.screenshot("phone-no-quorum");
});

test("the lag of a server is shown only if the leader knows it", async (t) => {
  const [n1, n2, n3] = await startKv(t);
  const ui = await open(t, n2.console);

  n3.signal("SIGSTOP");
  for (let write = 0; write < 20; write++) await n1.request("PUT", "/kv/key", "value");
  await ui.shows(ui.cell(n3, "Log"), "entries behind");
  n3.signal("SIGCONT");
  await ui.shows(ui.cell(n3, "Log"), "up to date");

  await n1.kill();
  await ui.shows("#leader", /n[23]/);
  await ui.shows(ui.cell(n1, "State"), "does not respond");
  await ui.shows(ui.cell(n1, "Log"), /^unknown/);
});

test("with a dead server, only its demotion and removal are offered", async (t) => {
  const [n1, , n3] = await startKv(t);
  const ui = await open(t, n1.console);
  await n3.kill();

  await ui.shows("#problems", /n3 does not respond.*Start it/);
  await retry(async () => assert.deepEqual(await ui.offers(), ["Demote: n3", "Make leader: n2", "Remove: n3"]));
  await ui.screenshot("desktop-dead-server");
});

test("the last voter has no actions", async (t) => {
  const [n1] = await startKv(t, { count: 1 });
  const ui = await open(t, n1.console);
  await ui.shows("#leader", "n1");
  assert.deepEqual(await ui.offers(), []);
});

test("a page whose server has died names it, and the other servers", async (t) => {
  const [, n2] = await startKv(t);
  const ui = await open(t, n2.console);
  await ui.shows("#leader", "n1");
  await n2.kill();

  await ui.shows("#problems", /unknown: n2 does not respond.*Open the console of one of them: n1 and n3/);
  assert.ok(await ui.page.isHidden("#servers"));
});

test("a removed server shows nothing of the cluster", async (t) => {
  const [, , n3] = await startKv(t);
  const ui = await open(t, n3.console);
  assert.match(await ui.begin("Remove: n3"), /n3 serves this page/);
  await ui.confirm();

  await ui.shows("#problems", /n3 was removed from the cluster.*Open the console of another server/);
  for (const outdated of ["#servers", "#leader", "#backup"]) assert.ok(await ui.page.isHidden(outdated));
});
