// Compares the pod list with `kubectl get pods`, and measures the first load. tests/bench/console.rs runs it: node bench.js PODS KUBECTL

import assert from 'node:assert/strict';
import { execFileSync } from 'node:child_process';
import { once } from 'node:events';
import { connect, createServer } from 'node:net';
import { launchBrowser, newContext, startConsole } from './harness.js';

const ROUNDS = 5;
const FIRST_LOAD_KB_MAX = 300;
const [pods, kubectl] = [Number(process.argv[2]), process.argv[3]];

/** Forwards a port and counts the bytes from the server: headers, files and WebSocket frames. */
async function countingProxy(origin) {
  const counter = { bytes: 0 };
  const proxy = createServer((browser) => {
    const server = connect(Number(new URL(origin).port), '127.0.0.1');
    server.on('data', (data) => (counter.bytes += data.length));
    for (const [from, to] of [
      [browser, server],
      [server, browser],
    ])
      from.on('error', () => to.destroy()).pipe(to);
  }).listen(0, '127.0.0.1');
  await once(proxy.unref(), 'listening');
  return { origin: `http://127.0.0.1:${proxy.address().port}`, counter };
}

const FIRST_ROWS = '.row-link';
/** The count includes the heading. */
const ALL_ROWS = `table[aria-rowcount="${pods + 1}"]`;
const WHOLE_OVERVIEW = 'body:has(.node-map):not(:has(.skeleton))';

/** Returns the milliseconds from the start of the navigation until an element exists. */
async function shownAt(page, selector) {
  const check = (selector) => document.querySelector(selector) && performance.now();
  return (await page.waitForFunction(check, selector)).jsonValue();
}

/** Loads the list with a new server and a new profile, so neither has a cache. */
async function timeList(browser) {
  const server = await startConsole();
  const context = await newContext(browser, server);
  const page = await context.newPage();
  await page.goto('/pods', { waitUntil: 'commit' });
  const [first, complete] = await Promise.all([shownAt(page, FIRST_ROWS), shownAt(page, ALL_ROWS)]);
  await context.close();
  await server.stop();
  return { first, complete };
}

async function measureTransfer(browser, path, selector) {
  const server = await startConsole();
  const { origin, counter } = await countingProxy(server.origin);
  const context = await newContext(browser, { origin, token: server.token });
  const page = await context.newPage();
  await page.goto(path);
  await shownAt(page, selector);
  const kilobytes = counter.bytes / 1000;
  await context.close();
  await server.stop();
  return kilobytes;
}

function timeKubectl() {
  const start = performance.now();
  execFileSync(kubectl, ['get', 'pods'], { stdio: 'ignore' });
  return performance.now() - start;
}

const median = (values) => [...values].sort((a, b) => a - b)[Math.floor(values.length / 2)];
const describe = (values) =>
  `${median(values).toFixed(0)} (${Math.min(...values).toFixed(0)} to ${Math.max(...values).toFixed(0)}) ms`;

const browser = await launchBrowser();
const rounds = [];
// kubectl's first call fills its discovery cache.
timeKubectl();
while (rounds.length < ROUNDS) rounds.push({ peer: timeKubectl(), ...(await timeList(browser)) });
const [peer, first, complete] = ['peer', 'first', 'complete'].map((name) => rounds.map((round) => round[name]));
const list = await measureTransfer(browser, '/pods', ALL_ROWS);
const overview = await measureTransfer(browser, '/', WHOLE_OVERVIEW);
await browser.close();

const ratio = (values) => (median(values) / median(peer)).toFixed(2);
console.log(
  `console_${pods}_pods_vs_kubectl    first rows ${describe(first)} against ${describe(peer)}: ${ratio(first)} (budget 1); ` +
    `all pods searchable ${describe(complete)}: ${ratio(complete)}`,
);
console.log(
  `console_first_load                pod list ${list.toFixed(0)} KB, overview ${overview.toFixed(0)} KB (budget ${FIRST_LOAD_KB_MAX})`,
);
assert.ok(median(first) < median(peer), 'the pod list is slower than kubectl');
assert.ok(Math.max(list, overview) < FIRST_LOAD_KB_MAX, 'the first load is too large');
