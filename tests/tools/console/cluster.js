// Starts clusters of real processes on the loopback interface.

import { spawn } from "node:child_process";
import { once } from "node:events";
import { mkdtemp, rm, writeFile } from "node:fs/promises";
import { createServer } from "node:net";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { setTimeout as pause } from "node:timers/promises";

/** The management token of every cluster that has tokens. */
export const ADMIN = "admin";

const { PROGRAMS } = process.env;
const KV = [join(PROGRAMS, "examples", "kv")];
const HOST = [join(PROGRAMS, "chaos"), "console-host"];
const TIMEOUT_MS = 60_000;

class Server {
  #process;

  constructor(name, peer, http) {
    this.name = name;
    this.peer = peer;
    this.http = http;
    this.console = `http://${http}/ui/raft`;
  }

  start([program, ...words], options) {
    const own = ["--name", this.name, "--peer", this.peer, "--http", this.http];
    this.#process = spawn(program, [...words, ...own, ...options], { stdio: "ignore" });
  }

  signal(name) {
    this.#process.kill(name);
  }

  async kill() {
    const hasEnded = this.#process.exitCode !== null || this.#process.signalCode !== null;
    if (hasEnded) return;
    this.signal("SIGKILL");
    await once(this.#process, "exit");
  }

  /** Sends a request as another operator would, and throws if it fails. */
  async request(method, path, body) {
    const options = { method, headers: { "X-Nomad-Token": ADMIN }, body: body && JSON.stringify(body) };
    const response = await fetch(`http://${this.http}${path}`, options);
    if (!response.ok) throw new Error(`${method} ${path}: ${await response.text()}`);
    return response;
  }

  async status() {
    const response = await this.request("GET", "/v1/kontiki/status");
    return response.json();
  }

  change(change) {
    return this.request("PUT", "/v1/kontiki/membership", { Change: change });
  }

  /** Returns the names of the members, or with `role`, of those that have it. */
  async members(role) {
    const { Servers: servers } = await this.status();
    return servers.filter((server) => !role || server.Role === role).map((server) => server.Name).sort();
  }
}

/** Starts servers of the example `kv`, of which the first one leads. They end with the test. */
export function startKv(test, { count = 3, needsToken = false } = {}) {
  return startCluster(test, count, KV, needsToken);
}

/** Starts three multi-group servers. They also accept the tokens `viewer` and `archivist`. */
export function startHosts(test) {
  return startCluster(test, 3, HOST, false);
}

async function startCluster(test, count, command, needsTokenFile) {
  const directory = await mkdtemp(join(tmpdir(), "console-"));
  const tokenFile = join(directory, "tokens");
  await writeFile(tokenFile, ADMIN);

  const addresses = await freeAddresses(2 * count);
  const servers = Array.from({ length: count }, (_, n) => new Server(`n${n + 1}`, addresses[n], addresses[count + n]));
  test.after(async () => {
    await Promise.all(servers.map((server) => server.kill()));
    await rm(directory, { recursive: true });
  });

  const members = count > 1 ? ["--cluster", servers.map((server) => server.peer).join()] : ["--bootstrap"];
  const tokens = needsTokenFile ? ["--token-file", tokenFile] : [];
  for (const server of servers) {
    server.start(command, ["--data", join(directory, server.name), ...members, ...tokens]);
  }

  for (const server of servers) {
    await retry(() => server.request("GET", "/ready"));
    server.id = (await server.status()).ID;
  }
  await retry(() => servers[0].request("PUT", `/v1/operator/raft/transfer-leadership?id=${servers[0].id}`));
  return servers;
}

async function freeAddresses(count) {
  const listeners = Array.from({ length: count }, () => createServer().listen(0, "127.0.0.1"));
  await Promise.all(listeners.map((listener) => once(listener, "listening")));
  const addresses = listeners.map((listener) => `127.0.0.1:${listener.address().port}`);
  await Promise.all(listeners.map((listener) => listener[Symbol.asyncDispose]()));
  return addresses;
}

/** Calls `attempt` until it does not throw. */
export async function retry(attempt) {
  const deadline = Date.now() + TIMEOUT_MS;
  for (;;) {
    try {
      return await attempt();
    } catch (error) {
      if (Date.now() > deadline) throw error;
    }
    await pause(100);
  }
}
