// Signing in, the guards against other sites, and the values of Secrets. Every server here is started by the test.

import assert from 'node:assert/strict';
import { once } from 'node:events';
import { existsSync, readFileSync, writeFileSync } from 'node:fs';
import { createServer } from 'node:http';
import { join } from 'node:path';
import { test } from 'node:test';
import { apply, setUp, spawnConsole, waitFor } from './harness.js';

const PASSWORDS = ['first-password', 'second-password'];

const fixture = setUp('security', (namespace) => {
  for (const password of PASSWORDS) {
    const secret = { apiVersion: 'v1', kind: 'Secret', metadata: { name: 'db' }, stringData: { password } };
    const annotations = { 'kubectl.kubernetes.io/last-applied-configuration': JSON.stringify(secret) };
    apply(namespace, { ...secret, metadata: { name: 'db', annotations } });
  }
});
const { namespace, open } = fixture;

/**
 * Opens a tab in which violations of the policy are expected.
 * @param {import('node:test').TestContext} t
 */
async function openUnchecked(t) {
  const page = await (await open(t, 'about:blank')).context().newPage();
  t.after(() => page.close());
  return page;
}

test('the printed link signs one browser in, for reloads and new tabs, without a cookie', async (t) => {
  const { origin, token, nextLink } = fixture.server;
  const link = await nextLink();
  assert.ok(!link.href.includes(token));
  const page = await open(t, link.href, { server: { origin } });
  await page.getByRole('heading', { name: 'Overview' }).waitFor();
  assert.equal(new URL(page.url()).hash, '');
  const tab = await page.context().newPage();
  await tab.goto(`/secrets/${namespace}/db`);
  await tab.getByRole('tab', { name: 'YAML' }).waitFor();
  assert.deepEqual(await page.context().cookies(), []);

  const other = await open(t, link.href, { server: { origin } });
  await other.getByText('Not signed in').waitFor();
  assert.deepEqual(other.received, []);
  await other.goto((await nextLink()).href);
  await other.getByRole('heading', { name: 'Overview' }).waitFor();
});

test('the browser is opened with a code of its own, and a stopped console is reported', async (t) => {
  const [script, record] = ['browser', 'link'].map((name) => join(fixture.directory, name));
  writeFileSync(script, `#!/bin/sh\necho "$1" >${record}.new && mv ${record}.new ${record}\n`, { mode: 0o755 });
  const server = spawnConsole([], { BROWSER: script });
  t.after(server.stop);
  const printed = await server.nextLink();
  await waitFor('the browser', () => existsSync(record));
  const launched = readFileSync(record, 'utf8').trim();
  assert.notEqual(launched, printed.href);
  const page = await open(t, launched, { server: { origin: printed.origin } });
  await page.getByRole('heading', { name: 'Overview' }).waitFor();
  await server.stop();
  await page.locator('.banner', { hasText: 'ctl ui' }).waitFor();
});

test('a page on another port of localhost cannot use or frame the console, even with the token', async (t) => {
  const site = createServer((_, response) => response.end()).listen(0, '127.0.0.1');
  t.after(() => site.close());
  await once(site, 'listening');
  const { origin, token } = fixture.server;
  const page = await openUnchecked(t);
  await page.goto(`http://127.0.0.1:${site.address().port}/`);
  const results = await page.evaluate(
    async ({ origin, token }) => {
      const socket = new WebSocket(`${origin.replace('http', 'ws')}/api/socket`, ['bulkhead.v1', `token.${token}`]);
      const frame = Object.assign(document.createElement('iframe'), { src: origin });
      document.body.append(frame);
      const [event] = await Promise.all([
        new Promise((resolve) => (socket.onopen = socket.onerror = resolve)),
        new Promise((resolve) => (frame.onload = resolve)),
      ]);
      const call = await fetch(`${origin}/api/session`, { headers: { authorization: `Bearer ${token}` } }).catch(
        () => 'blocked',
      );
      return [event.type, call, localStorage.length];
    },
    { origin, token },
  );
  assert.deepEqual(results, ['error', 'blocked', 0]);
  assert.equal(page.frames()[1].url(), 'chrome-error://chromewebdata/');
});

test('the policy keeps strings from becoming markup', async (t) => {
  const page = await openUnchecked(t);
  await page.goto('/');
  await assert.rejects(
    page.evaluate(() => (document.body.innerHTML = '<b>')),
    /TrustedHTML/,
  );
  await assert.rejects(
    page.evaluate(() => window.trustedTypes.createPolicy('default', {})),
    /disallowed/,
  );
});

test("a Secret's values reach the browser only on request", async (t) => {
  const page = await open(t, `/secrets/${namespace}/db`);
  await page.getByRole('tab', { name: 'YAML' }).waitFor();
  const ref = { resource: 'secrets', namespace, name: 'db' };
  await page.evaluate(async (ref) => {
    const api = await import('/assets/api.js');
    const [first, second] = await api.getHistory(ref);
    const yaml = 'apiVersion: v1\nkind: Secret\nmetadata: {name: db}\nstringData: {password: third}';
    await Promise.all([
      api.getYaml(ref),
      api.diffHistory(ref, 0, first.revision),
      api.diffHistory(ref, first.revision, second.revision),
      api.preview({ namespace: ref.namespace, yaml }),
      new Promise((next, error) =>
        api.watchTable({ ...ref, select: ['*'] }, { next, error, signal: new AbortController().signal }),
      ),
    ]);
  }, ref);
  const forms = PASSWORDS.flatMap((password) => [password, btoa(password)]);
  const leaks = () => forms.filter((form) => page.received.some((message) => message.includes(form)));
  assert.deepEqual(leaks(), []);
  await page.evaluate(async (ref) => (await import('/assets/api.js')).revealSecret(ref, 'password'), ref);
  assert.deepEqual(leaks(), [PASSWORDS[1]]);
});
