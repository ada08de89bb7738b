// Each action is confirmed on purpose, and ends as done, refused or unknown.

import assert from "node:assert/strict";
import { test } from "node:test";

import { PHONE, open } from "./browser.js";
import { retry, startKv } from "./cluster.js";

test("actions report their success, and the focus never moves to another action", async (t) => {
  const [n1] = await startKv(t);
  const ui = await open(t, n1.console);
  await ui.shows("#tolerated", "1");
  await ui.screenshot("desktop");

  await ui.begin("Remove: n2");
  await ui.page.keyboard.press("Escape");
  await retry(async () => assert.equal(await ui.focus(), "Remove: n2"));

  await ui.act("Make leader: n2");
  await ui.shows("#outcome", "Done: n2 is the leader.");
  await ui.shows("#leader", "n2");
  assert.equal(await ui.focus(), "outcome");

  await ui.download();
  await ui.shows("#backup-result", "Done: downloaded backup-");
  assert.equal(await ui.focus(), "backup");

  // Another operator takes the focused button away.
  await ui.button("Make leader: n1").focus();
  await n1.request("PUT", `/v1/operator/raft/transfer-leadership?id=${n1.id}`);
  await ui.shows("#leader", "n1");
  assert.equal(await ui.focus(), "servers-title");

  await ui.act("Remove: n3");
  await ui.shows("#outcome", "Done: n3 was removed.");
  await ui.shows("#events", "removed n3");
  assert.equal(await ui.focus(), "outcome");
});

test("a learner replaces a dead voter", async (t) => {
  const [n1, , n3] = await startKv(t, { count: 4 });
  const ui = await open(t, n1.console);
  await ui.act("Demote: n4");
  await ui.shows("#outcome", "Done: n4 is a learner.");
  await n3.kill();
  await ui.shows("#problems", "n3 does not respond");

  assert.match(await ui.begin("Replace n3: n4"), /n3 can return only as a new server/);
  await ui.confirm();
  await ui.shows("#outcome", "Done: n4 has replaced n3.");
  assert.deepEqual(await n1.members("voter"), ["n1", "n2", "n4"]);
  assert.deepEqual(await n1.members("learner"), []);
});

test("a double tap cannot confirm a removal", async (t) => {
  const [n1] = await startKv(t);
  const ui = await open(t, n1.console, PHONE);
  const { page } = ui;
  await ui.button("Remove: n1").waitFor();

  await page.clock.pauseAt(Date.now() + 1000);
  await ui.button("Remove: n1").tap();
  await page.locator("#dialog").waitFor();
  await page.clock.runFor(500);
  const { x, y, width, height } = await page.locator("#confirm").boundingBox();
  await page.touchscreen.tap(x + width / 2, y + height / 2);
  assert.ok(await page.isVisible("#dialog"));

  await page.clock.resume();
  await page.tap("#confirm");
  await ui.shows("#outcome", "Done: n1 was removed.");
});

test("a lost response is an unknown outcome", async (t) => {
  const [n1] = await startKv(t);
  const ui = await open(t, n1.console);
  await ui.begin("Remove: n3");
  await ui.page.route("**/membership", async (route) => {
    await route.fetch();
    await route.abort();
  });
  await ui.confirm();

  await ui.shows("#outcome", /^Outcome unknown: .*Check the list of servers/);
  assert.deepEqual(await n1.members(), ["n1", "n2"]);
});

test("a server that dies while a dialog is open is named in the refusal", async (t) => {
  const [n1, , n3] = await startKv(t);
  const [removal, transfer] = [await open(t, n1.console), await open(t, n1.console)];
  await removal.begin("Remove: n2");
  await transfer.begin("Make leader: n3");
  await n3.kill();

  for (const ui of [transfer, removal]) {
    await ui.shows("#events", "n3 does not respond");
    await ui.confirm();
    await ui.shows("#outcome", /^Refused: .*n3 does not respond.*Nothing was changed/);
  }
});

test("a change that conflicts with another operator's says to try again", async (t) => {
  const [n1, n2] = await startKv(t);
  const ui = await open(t, n1.console);
  await ui.begin("Remove: n3");
  await n1.change({ Demote: n2.id });
  await ui.confirm();
  await ui.shows("#outcome", /^Refused: the membership has changed.*try again/);
});
