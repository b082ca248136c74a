// Volume usage, cordon and drain. These tests restart an agent and evict the pods of all namespaces, so
// this file must not run beside another one.

import assert from 'node:assert/strict';
import { existsSync } from 'node:fs';
import { after, test } from 'node:test';
import { button, confirm, deployment, link, podWithVolume, read, row, section, SLEEP } from './fixtures.js';
import { apply, ctl, setUp, waitFor } from './harness.js';

const CLUSTER = process.env.BULKHEAD_CLUSTER ?? 'dev';
const NODE = 'node-3';
const onNode = { nodeSelector: { 'kubernetes.io/hostname': NODE } };

const { namespace, open } = setUp('nodes', (namespace) => {
  apply(namespace, deployment('pinned', 1, SLEEP, onNode), ...podWithVolume('bare', onNode));
  ctl(`wait -n ${namespace} pod/bare --for condition=Ready --timeout 60s`);
  ctl(`rollout status -n ${namespace} deployment/pinned`);
});
after(() => ctl(`uncordon ${NODE}`));

const isCordoned = () => read(namespace, `node/${NODE}`).spec.unschedulable === true;

test('a node is cordoned and uncordoned from the list', async (t) => {
  const page = await open(t, '/nodes');
  await row(page, NODE).getByRole('meter', { name: 'Memory' }).waitFor();
  await button(row(page, NODE), 'Cordon').click();
  await confirm(page, 'Cordon');
  await row(page, NODE).getByText('cordoned').waitFor();
  assert.ok(isCordoned());
  await button(row(page, NODE), 'Uncordon').click();
  await button(row(page, NODE), 'Cordon').waitFor();
  assert.ok(!isCordoned());
});

test('a drain refuses a pod without a controller until the user allows it', async (t) => {
  const page = await open(t, `/nodes/${NODE}`);
  await link(section(page, 'Pods'), 'bare').waitFor();
  await button(page, 'Drain').click();
  const dialog = page.getByRole('dialog');
  await button(dialog, 'Drain').click();
  await dialog.getByRole('alert').getByText('bare').waitFor();
  assert.equal(read(namespace, 'pod/bare').metadata.deletionTimestamp, undefined);

  for (const option of await dialog.getByRole('checkbox').all()) await option.check();
  await confirm(page, 'Drain');
  assert.ok(isCordoned());
  assert.equal(ctl(`get pods -n ${namespace} --field-selector spec.nodeName=${NODE} -o name`), '');
  await link(page, 'Overview').click();
  await section(page, 'Unscheduled').waitFor();
});

// This test is last, because a slow restart of the agent would evict the pods that the other tests need.
test('the storage page follows the usage that a node reports', async (t) => {
  ctl(`uncordon ${NODE}`);
  // An agent unmounts a volume that no pod uses, and can measure only a mounted one.
  apply(namespace, ...podWithVolume('writer', onNode));
  ctl(`wait -n ${namespace} pod/writer --for condition=Ready --timeout 60s`);
  const page = await open(t, `/storage?ns=${namespace}`);
  await link(section(page, 'PersistentVolumes'), read(namespace, 'pvc/data').spec.volumeName).waitFor();
  // An agent measures its volumes when it starts, and then only once a minute.
  const { pid } = JSON.parse(ctl(`dev status --name ${CLUSTER} -o json`)).processes.find(({ name }) => name === NODE);
  process.kill(pid, 'SIGKILL');
  await waitFor('the agent to exit', () => !existsSync(`/proc/${pid}/exe`));
  ctl(`dev up --name ${CLUSTER} --controllers 3 --nodes 3`);
  await row(page, 'data')
    .getByText(/^1(\.\d)? MiB of 4 MiB$/)
    .waitFor();
});
