// Tokens, addresses and proxies.

import assert from "node:assert/strict";
import { execFileSync } from "node:child_process";
import { once } from "node:events";
import { request } from "node:http";
import { createServer } from "node:https";
import { test } from "node:test";

import { DESKTOP, open } from "./browser.js";
import { ADMIN, startHosts, startKv } from "./cluster.js";

test("the form for the token stays usable after mistakes", async (t) => {
  const [n1] = await startKv(t, { count: 1, needsToken: true });
  const ui = await open(t, n1.console);
  await ui.shows("#login-reason", "requires a token");

  for (const [token, reason] of [["wrong", "is wrong"], [`\x1b[0m${ADMIN}`, "control characters"]]) {
    assert.equal(await ui.focus(), "token");
    await ui.signIn(token);
    await ui.shows("#login-reason", reason);
    assert.equal(await ui.page.inputValue("#token"), "");
  }

  await ui.page.keyboard.type(`${ADMIN}\n`);
  await ui.shows("#leader", "n1");
  assert.ok(await ui.page.isHidden("#login"));

  await ui.button("Sign out").click();
  await ui.shows("#login-reason", "requires a token");
  assert.ok(await ui.page.isHidden("#servers"));
});

test("a token with limited permissions is offered no action", async (t) => {
  const [n1] = await startHosts(t);
  const ui = await open(t, n1.console);
  await ui.signIn("viewer");
  await ui.shows("#no-actions", "need a token with the permission Management");
  assert.deepEqual(await ui.offers(), []);

  await ui.button("Sign out").click();
  await ui.signIn(ADMIN);
  await ui.button("Remove: n3").waitFor();
});

test("similar addresses lead to the console", async (t) => {
  const [n1] = await startKv(t, { count: 1 });
  for (const path of ["/ui", "/ui/", "/ui/raft/"]) {
    const ui = await open(t, `http://${n1.http}${path}`);
    await ui.shows("#leader", "n1");
  }
});

/** Serves the API of `server` with HTTPS below `/admin`, and returns that URL. */
async function startProxy(t, server) {
  const options = "req -x509 -newkey rsa:2048 -noenc -subj /CN=127.0.0.1 -keyout - -out -";
  const pem = execFileSync("openssl", options.split(" "), { stdio: ["ignore", "pipe", "ignore"] });

  const proxy = createServer({ key: pem, cert: pem }, (incoming, outgoing) => {
    const url = `http://${server.http}${incoming.url.replace("/admin", "")}`;
    const forwarded = request(url, { method: incoming.method, headers: incoming.headers }, (response) => {
      response.pipe(outgoing.writeHead(response.statusCode, response.headers));
    });
    forwarded.on("error", () => outgoing.writeHead(502, { "Content-Type": "text/html" }).end("<h1>Bad Gateway</h1>"));
    incoming.pipe(forwarded);
  });
  await once(proxy.listen(0, "127.0.0.1"), "listening");
  t.after(() => proxy.close().closeAllConnections());
  return `https://127.0.0.1:${proxy.address().port}/admin`;
}

test("the console works behind a reverse proxy with HTTPS and a prefix", async (t) => {
  const [n1] = await startKv(t, { needsToken: true });
  const ui = await open(t, `${await startProxy(t, n1)}/ui`, { ...DESKTOP, ignoreHTTPSErrors: true });
  await ui.signIn(ADMIN);
  await ui.act("Make leader: n2");
  await ui.shows("#outcome", "Done: n2 is the leader.");
  assert.equal(await (await ui.download()).failure(), null);

  // The error page of the proxy does not tell whether the request has arrived.
  await ui.begin("Remove: n3");
  await n1.kill();
  await ui.confirm();
  await ui.shows("#outcome", "Outcome unknown: n1 does not respond.");
  await ui.shows("#problems", "The state of the cluster is unknown: n1 does not respond.");
});
