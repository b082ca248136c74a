// A user who has only the `view` role in one namespace.

import assert from 'node:assert/strict';
import { before, test } from 'node:test';
import { apply, ctl, setUp, shellPod } from './harness.js';

const { namespace, open, consoleWithRole } = setUp('viewer', (namespace) => {
  const secret = { apiVersion: 'v1', kind: 'Secret', metadata: { name: 'db' }, stringData: { password: 'hunter2' } };
  apply(namespace, shellPod('app', 'echo started; exec sleep 3600'), secret);
  ctl(`wait -n ${namespace} pod/app --for condition=Ready --timeout 60s`);
});

let server;
before(async () => (server = await consoleWithRole('view')));

test('a viewer reads pods and logs, and sees why the actions are disabled', async (t) => {
  const page = await open(t, '/', { server });
  await page.getByRole('link', { name: 'Pods', exact: true }).click();
  await page.getByRole('link', { name: 'app', exact: true }).click();
  await page.getByRole('tab', { name: 'Logs' }).click();
  await page.getByRole('log').getByText('started').waitFor();
  await page.getByTitle('You need permission to delete pods').waitFor();
  await page.getByRole('tab', { name: 'Terminal' }).click();
  await page.getByText('You need permission to create pods/exec').waitFor();
  assert.ok(await page.getByRole('button', { name: 'Connect' }).isDisabled());
});

test('a viewer gets the forbidden state for Secrets, nodes and other namespaces', async (t) => {
  const page = await open(t, '/', { server });
  for (const path of ['/secrets', `/secrets/${namespace}/db`, '/nodes', '/pods?ns=default']) {
    await page.goto(path);
    await page.getByText('Access denied').first().waitFor();
  }
});

test('the cluster rejects the calls behind disabled controls', async (t) => {
  const page = await open(t, '/pods', { server });
  const errors = await page.evaluate(async (namespace) => {
    const api = await import('/assets/api.js');
    const pod = { resource: 'pods', namespace, name: 'app' };
    const terminal = { pod, command: ['true'], size: { columns: 80, rows: 24 } };
    const calls = [
      api.deleteObject(pod),
      api.apply({ namespace, yaml: 'apiVersion: v1\nkind: ConfigMap\nmetadata: {name: new}' }),
      api.revealSecret({ namespace, name: 'db' }, 'password'),
      api.controlRollout({ resource: 'deployments', namespace, name: 'app' }, 'Promote', ''),
      api.backUp({ namespace, claim: 'data', repository: '', consistency: '', verify: false }),
      api.cordon('node-1', true),
      new Promise((next, error) => api.openTerminal(terminal, { next, error, signal: new AbortController().signal })),
    ];
    return (await Promise.allSettled(calls)).map(({ reason }) => reason?.message);
  }, namespace);
  for (const message of errors) assert.match(message, new RegExp(`view-${namespace}`));
  assert.match(ctl(`get -n ${namespace} pod/app`), /Running/);
});
