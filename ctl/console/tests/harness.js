// Drives headless Chromium against `ctl ui` and a running cluster. Each test file is a program: `node tests/pod.test.js`.
//
// `ctl` and `chromium` must be on PATH, and the cluster needs the image hello:1. tests/scenarios/console.rs provides all of that.
//
// BULKHEAD_CONFIG      the administrator's configuration of a `ctl dev` cluster with three controllers and three nodes
// BULKHEAD_CLUSTER     the name of that cluster (default: dev)
// BULKHEAD_ASSETS      optional directories, separated by colons, whose files replace the embedded assets without a build
// BULKHEAD_TIMEOUT_MS  optional limit of each wait

import assert from 'node:assert/strict';
import { execFileSync, spawn } from 'node:child_process';
import { randomBytes } from 'node:crypto';
import { on, once } from 'node:events';
import { existsSync, mkdtempSync, rmSync } from 'node:fs';
import { tmpdir } from 'node:os';
import { join } from 'node:path';
import { createInterface } from 'node:readline';
import { after, before } from 'node:test';
import { setTimeout as delay } from 'node:timers/promises';
import { gunzipSync } from 'node:zlib';
import { chromium } from 'playwright-core';

/** The limit of every wait. The default is long because the machine may be busy. */
export const TIMEOUT_MS = Number(process.env.BULKHEAD_TIMEOUT_MS ?? 60_000);
const POLL_MS = 50;
const CHROMIUM_FLAGS = [
  '--disable-gpu',
  '--disable-quic',
  '--disable-background-networking',
  '--disable-component-update',
];

/** Markup that fails the test if a page ever parses it: the policy blocks it, and Chromium reports that. */
export const HOSTILE = `<img src=x onerror="alert(1)"><script>alert(2)</script>`;

/**
 * Runs `ctl` as the administrator and returns its output. A failure throws.
 * @param {string | string[]} args A string is split at spaces.
 * @param {string} [input]
 */
export function ctl(args, input = '') {
  const words = typeof args === 'string' ? args.split(' ') : args;
  return execFileSync('ctl', words, {
    input,
    encoding: 'utf8',
    stdio: 'pipe',
    timeout: 2 * TIMEOUT_MS,
    maxBuffer: Infinity,
  });
}

/**
 * Applies manifests: YAML, or objects.
 * @param {string} namespace
 * @param {(string | object)[]} manifests
 */
export function apply(namespace, ...manifests) {
  const documents = manifests.map((manifest) => (typeof manifest === 'string' ? manifest : JSON.stringify(manifest)));
  ctl(`apply -n ${namespace} -f -`, documents.join('\n---\n'));
}

/**
 * Returns a pod with one container, `main`, which runs a shell script.
 * @param {string} name
 * @param {string} script
 * @param {object} [container] Further fields of the container.
 */
export function shellPod(name, script, container = {}) {
  const containers = [{ name: 'main', image: 'hello:1', command: ['sh', '-c', script], ...container }];
  return { apiVersion: 'v1', kind: 'Pod', metadata: { name }, spec: { terminationGracePeriodSeconds: 0, containers } };
}

/**
 * Waits until `check` returns a true value, and returns that.
 * @template T
 * @param {string} what
 * @param {() => T | Promise<T>} check
 */
export async function waitFor(what, check) {
  const deadline = Date.now() + TIMEOUT_MS;
  for (;;) {
    const value = await check();
    if (value) return value;
    assert.ok(Date.now() < deadline, `timed out waiting for ${what}`);
    await delay(POLL_MS);
  }
}

/**
 * Starts `ctl ui` on a free port. `nextLink` returns each sign-in link that it prints.
 * @param {string[]} [args]
 * @param {Record<string, string>} [env]
 */
export function spawnConsole(args = ['--no-browser'], env = {}) {
  const child = spawn('ctl', ['ui', '--port=0', ...args], {
    env: { ...process.env, ...env },
    stdio: ['ignore', 'pipe', 'pipe'],
  });
  const closed = once(child, 'close');
  process.once('exit', () => child.kill());
  const lines = on(createInterface(child.stdout), 'line');
  let errors = '';
  child.stderr.on('data', (data) => (errors += data));
  return {
    /** @returns {Promise<URL>} */
    async nextLink() {
      const line = await Promise.race([lines.next(), closed.then(() => undefined)]);
      assert.ok(line, `ctl ui has exited: ${errors}`);
      return new URL(line.value[0]);
    },
    async stop() {
      child.kill();
      await closed;
      assert.doesNotMatch(errors, /panicked|warning:/);
    },
  };
}

/**
 * Starts `ctl ui` and signs in.
 * @param {string[]} [args] Further arguments, such as `--config`.
 */
export async function startConsole(args = []) {
  const { nextLink, stop } = spawnConsole(['--no-browser', ...args]);
  const { origin, hash } = await nextLink();
  const response = await fetch(`${origin}/api/session`, {
    method: 'POST',
    headers: { origin, authorization: `Bearer ${hash.slice(6)}` },
  });
  assert.equal(response.status, 200);
  return { origin, token: await response.text(), nextLink, stop };
}

export function launchBrowser() {
  const candidates = (process.env.PATH ?? '').split(':').map((directory) => join(directory, 'chromium'));
  const executablePath = candidates.find((path) => existsSync(path));
  assert.ok(executablePath, 'chromium is not on PATH');
  return chromium.launch({ executablePath, args: CHROMIUM_FLAGS });
}

/**
 * Creates a browser profile for a console. It is signed in if `server` has a token.
 * @param {import('playwright-core').Browser} browser
 * @param {{ origin: string, token?: string }} server
 * @param {import('playwright-core').BrowserContextOptions} [options]
 */
export async function newContext(browser, { origin, token }, options = {}) {
  const storageState = {
    cookies: [],
    origins: token ? [{ origin, localStorage: [{ name: 'bulkhead.token', value: token }] }] : [],
  };
  const context = await browser.newContext({
    baseURL: origin,
    viewport: { width: 1280, height: 800 },
    storageState,
    ...options,
  });
  context.setDefaultTimeout(TIMEOUT_MS);
  if (process.env.BULKHEAD_ASSETS) await overrideAssets(context, process.env.BULKHEAD_ASSETS.split(':'));
  return context;
}

/**
 * Gives a test file a namespace, a console and a browser, and removes them after its tests. Call it once, before the first test.
 * @param {string} prefix The start of the namespace's name.
 * @param {(namespace: string) => unknown} [populate] Creates the objects that the tests share.
 */
export function setUp(prefix, populate) {
  const namespace = `${prefix}-${randomBytes(2).toString('hex')}`;
  const directory = mkdtempSync(join(tmpdir(), 'bulkhead-console-'));
  const servers = [];
  let browser;
  let sharedContext;

  before(async () => {
    ctl(`create namespace ${namespace}`);
    await populate?.(namespace);
    servers.push(await startConsole());
    browser = await launchBrowser();
    sharedContext = await newContext(browser, servers[0]);
    // Chromium needs seconds of CPU time for a new window, so a blank tab keeps this one open.
    await sharedContext.newPage();
  });
  after(async () => {
    await browser?.close();
    await Promise.all(servers.map((server) => server.stop()));
    rmSync(directory, { recursive: true });
    ctl(`delete namespace ${namespace} --wait=false`);
  });

  return {
    namespace,
    directory,
    /** The administrator's console. */
    get server() {
      return servers[0];
    },

    /**
     * Starts a console for a new user who has only this ClusterRole, in the test's namespace.
     * @param {string} role
     */
    async consoleWithRole(role) {
      const [user, config] = [`${role}-${namespace}`, join(directory, `${role}.yaml`)];
      ctl(`auth issue ${user} --file ${config}`);
      ctl(`create rolebinding ${role} -n ${namespace} --clusterrole ${role} --user ${user}`);
      const server = await startConsole(['--config', config, '-n', namespace]);
      servers.push(server);
      return server;
    },

    /**
     * Opens a tab, in a new profile if there are options. An uncaught error, a violation of the policy or an `alert` fails the test.
     * `page.received` has the text of every WebSocket message from the server.
     * @param {import('node:test').TestContext} test
     * @param {string} path
     * @param {{ server?: { origin: string, token?: string } } & import('playwright-core').BrowserContextOptions} [options]
     */
    async open(test, path, options) {
      const { server = servers[0], ...settings } = options ?? {};
      const context = options ? await newContext(browser, server, settings) : sharedContext;
      const page = await context.newPage();
      const problems = collectProblems(page);
      const received = recordMessages(page);
      test.after(async () => {
        await (options ? context : page).close();
        assert.deepEqual(problems, []);
      });
      await page.goto(path);
      return Object.assign(page, { received });
    },
  };
}

/** @param {import('playwright-core').Page} page */
function collectProblems(page) {
  const problems = [];
  page.on('pageerror', (error) => problems.push(error.stack));
  page.on('console', (message) => {
    // Tests of lost connections and of signing in cause failed requests on purpose.
    const isExpected = /net::ERR_CONNECTION|WebSocket connection to|status of 401/.test(message.text());
    if (message.type() === 'error' && !isExpected) problems.push(`${message.text()} (${message.location().url})`);
  });
  page.on('dialog', (dialog) => {
    if (dialog.type() === 'alert') problems.push(`alert: ${dialog.message()}`);
    return dialog.accept();
  });
  return problems;
}

/** @param {import('playwright-core').Page} page */
function recordMessages(page) {
  const messages = [];
  page.on('websocket', (socket) =>
    socket.on('framereceived', ({ payload }) =>
      messages.push(typeof payload === 'string' ? payload : gunzipSync(payload).toString()),
    ),
  );
  return messages;
}

/**
 * Replaces scripts and style sheets. The document stays, because Chromium would not let a replaced one connect to loopback.
 * @param {import('playwright-core').BrowserContext} context
 * @param {string[]} directories
 */
function overrideAssets(context, directories) {
  return context.route('/assets/**', (route) => {
    const file = new URL(route.request().url()).pathname.slice('/assets/'.length);
    const path = directories.map((directory) => join(directory, file)).find((candidate) => existsSync(candidate));
    return path ? route.fulfill({ path }) : route.continue();
  });
}
