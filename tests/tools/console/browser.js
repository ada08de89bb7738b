// Opens the console in the Chromium of this machine.

import assert from "node:assert/strict";
import { execFileSync } from "node:child_process";
import { join } from "node:path";
import { after } from "node:test";

import { chromium } from "playwright-core";

export const DESKTOP = { viewport: { width: 1280, height: 800 } };
export const PHONE = { viewport: { width: 390, height: 720 }, hasTouch: true, isMobile: true };

const browser = await chromium.launch({
  executablePath: execFileSync("which", ["chromium"], { encoding: "utf8" }).trim(),
  // The browser must contact only the servers under test.
  args: ["--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.*"],
});
after(() => browser.close());

/** The console in a tab of its own. */
class Console {
  constructor(page) {
    this.page = page;
  }

  /** Waits until the visible element `selector` contains `text`, which may be a pattern. */
  shows(selector, text) {
    return this.page.locator(selector).filter({ hasText: text }).waitFor();
  }

  /** Returns the selector of a server's cell in the column `label`. */
  cell(server, label) {
    return `#servers tr:has-text("${server.id}") td[data-label=${label}]`;
  }

  button(name) {
    return this.page.getByRole("button", { name, exact: true });
  }

  /** Returns the names of all buttons in the table of the servers. */
  async offers() {
    const names = await this.page.locator("#servers button").evaluateAll((all) => all.map((one) => one.ariaLabel));
    return names.sort();
  }

  /** Clicks the button of an action, and returns the text of its dialog. */
  async begin(name) {
    await this.button(name).click();
    await this.page.locator("#dialog").waitFor();
    return this.page.innerText("#dialog");
  }

  confirm() {
    return this.page.click("#confirm");
  }

  async act(name) {
    await this.begin(name);
    await this.confirm();
  }

  async signIn(token) {
    await this.page.fill("#token", token);
    await this.page.press("#token", "Enter");
  }

  /** Returns the label or the id of the element that has the focus. */
  focus() {
    return this.page.evaluate(() => document.activeElement.ariaLabel ?? document.activeElement.id);
  }

  async download() {
    const [download] = await Promise.all([this.page.waitForEvent("download"), this.page.click("#backup")]);
    return download;
  }

  async screenshot(name) {
    if (process.env.SCREENSHOTS) await this.page.screenshot({ path: join(process.env.SCREENSHOTS, `${name}.png`) });
  }
}

/** Opens a console. The test fails if its script throws, or violates the security policy. */
export async function open(test, url, options = DESKTOP) {
  const context = await browser.newContext(options);
  const page = await context.newPage();
  const errors = [];
  page.on("pageerror", (error) => errors.push(error.stack));
  page.on("console", (message) => {
    if (message.text().includes("Content Security Policy")) errors.push(message.text());
  });
  test.after(async () => {
    await context.close();
    assert.deepEqual(errors, []);
  });

  await page.clock.install();
  await page.goto(url);
  return new Console(page);
}
