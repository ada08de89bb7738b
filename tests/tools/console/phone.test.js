// The layout on a phone.

import assert from "node:assert/strict";
import { test } from "node:test";

import { PHONE, open } from "./browser.js";
import { startKv } from "./cluster.js";

const { width: WIDTH, height: HEIGHT } = PHONE.viewport;

test("the first screen of a phone shows servers, with labels and large buttons", async (t) => {
  const [n1] = await startKv(t);
  const ui = await open(t, n1.console, PHONE);
  const box = (selector) => ui.page.locator(selector).first().boundingBox();
  await ui.shows("#tolerated", "1");
  await ui.screenshot("phone");

  const firstServer = await box("#servers tr");
  assert.ok(firstServer.y + firstServer.height < HEIGHT);
  assert.equal(await ui.page.evaluate(() => document.documentElement.scrollWidth), WIDTH);
  assert.ok((await box("#servers button")).height >= 44);
  const label = (cell) => getComputedStyle(cell, "::before").content;
  assert.equal(await ui.page.locator(ui.cell(n1, "Log")).evaluate(label), '"Log"');

  await ui.begin("Remove: n1");
  await ui.screenshot("phone-dialog");
  const [dialog, text, confirm] = [await box("#dialog"), await box("#effects"), await box("#confirm")];
  assert.ok(dialog.x >= 8 && dialog.x + dialog.width <= WIDTH - 8);
  assert.ok(confirm.y >= text.y + text.height + 8);
});
