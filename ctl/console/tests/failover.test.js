// Open pages during failures of controllers. This file disturbs the whole cluster, so it must not run beside another one.

import assert from 'node:assert/strict';
import { test } from 'node:test';
import { apply, ctl, setUp, shellPod, waitFor } from './harness.js';

const CLUSTER = process.env.BULKHEAD_CLUSTER ?? 'dev';

const { namespace, open } = setUp('failover', (namespace) => {
  apply(namespace, shellPod('counter', 'n=0; while :; do n=$((n+1)); echo $n; sleep 0.1; done'));
  ctl(`wait -n ${namespace} pod/counter --for condition=Ready --timeout 60s`);
});

const controllers = () =>
  JSON.parse(ctl(`dev status --name ${CLUSTER} -o json`)).processes.filter(({ role }) => role === 'controller');
const restartControllers = () => ctl(`dev up --name ${CLUSTER} --controllers 3 --nodes 3 --timeout 110`);

/**
 * Retries the write, which can fail in several ways until there is a leader.
 * @param {string} name
 */
function createConfigMap(name) {
  return waitFor('a leader', () => {
    try {
      apply(namespace, { apiVersion: 'v1', kind: 'ConfigMap', metadata: { name } });
      return true;
    } catch (error) {
      console.log(`retrying after: ${error.message}`);
      return false;
    }
  });
}

test('a table and a log continue without a gap while each controller crashes in turn', async (t) => {
  t.after(restartControllers);
  const table = await open(t, `/configmaps?ns=${namespace}`);
  const page = await open(t, `/pods/${namespace}/counter?tab=logs`);
  const numbers = async () => (await page.getByRole('log').locator('div > span').allTextContents()).map(Number);
  await waitFor('the log', async () => (await numbers()).length > 0);
  for (const { name, pid } of controllers()) {
    process.kill(pid, 'SIGKILL');
    await createConfigMap(`after-${name}`);
    await table.getByRole('link', { name: `after-${name}` }).waitFor();
    const seen = (await numbers()).length;
    await waitFor('more lines', async () => (await numbers()).length > seen);
    restartControllers();
  }
  const lines = await numbers();
  assert.deepEqual(
    lines,
    lines.map((_, index) => index + 1),
  );
  assert.equal(
    page.received.filter((message) => message.includes('"text":"","reset":true')).length,
    1,
    'the log did not start over',
  );
});

test('an outage is shown, closes a terminal, and ends without a reload', async (t) => {
  t.after(restartControllers);
  const table = await open(t, `/configmaps?ns=${namespace}`);
  const page = await open(t, `/pods/${namespace}/counter?tab=terminal`);
  await page.getByRole('button', { name: 'Connect' }).click();
  await page.getByRole('group', { name: 'Terminal' }).getByText('#').waitFor();
  for (const { pid } of controllers()) process.kill(pid, 'SIGKILL');
  const banner = table.getByText('The cluster is unreachable');
  await banner.waitFor();
  await page.locator('.terminal-status .tone-error').waitFor();
  restartControllers();
  await createConfigMap('after-outage');
  await table.getByRole('link', { name: 'after-outage' }).waitFor();
  await banner.waitFor({ state: 'hidden' });
});
