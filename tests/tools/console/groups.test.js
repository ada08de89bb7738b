// The console of multi-group servers.

import assert from "node:assert/strict";
import { test } from "node:test";

import { PHONE, open } from "./browser.js";
import { startHosts } from "./cluster.js";

test("groups are listed and searched, and each has a page with its backup", async (t) => {
  const [n1, n2, n3] = await startHosts(t);
  for (let number = 1; number <= 22; number++) {
    await n1.request("PUT", "/v1/kontiki/groups", { Change: { Create: { ID: `${number}`, Kind: "shard" } } });
  }
  const ui = await open(t, n1.console, PHONE);
  await ui.signIn("viewer");
  await ui.shows("#more", "2 more");
  assert.ok(await ui.page.isHidden("#backups"));

  await ui.page.fill("#search", "17");
  await ui.screenshot("phone-groups");
  await ui.page.getByRole("link", { name: "17" }).click();
  await ui.shows("#title", "Group 17");
  await ui.shows("#servers", "n3");
  await ui.shows("#backup-note", "needs a token with the permission SnapshotSave");
  assert.ok(await ui.page.isHidden("#backup"));

  await ui.button("Sign out").click();
  await ui.signIn("archivist");
  assert.match((await ui.download()).suggestedFilename(), /^backup-group-17-/);
  assert.deepEqual(await ui.offers(), []);

  await Promise.all([n2.kill(), n3.kill()]);
  await ui.shows("#problems", /n1 accepts no commands.*restore this group/);
  await ui.page.getByRole("link", { name: "All groups" }).click();
  await ui.page.check("#problematic");
  await ui.page.locator("#found .bad").first().waitFor();
});
