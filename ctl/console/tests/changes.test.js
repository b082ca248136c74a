// Canaries, automatic rollbacks, pinned configuration, simulations and volume backups.

import assert from 'node:assert/strict';
import { mkdirSync } from 'node:fs';
import { join } from 'node:path';
import { test } from 'node:test';
import {
  button,
  configMap,
  confirm,
  deployment,
  link,
  podWithVolume,
  read,
  request,
  row,
  section,
  SLEEP,
  visit,
} from './fixtures.js';
import { apply, ctl, HOSTILE, setUp, waitFor } from './harness.js';

const SERVE = 'exec httpd -f -p 8098 -h /www';
const object = (apiVersion, kind, name, spec) => ({ apiVersion, kind, metadata: { name }, spec });
const annotated = (workload, annotations) => ({ ...workload, metadata: { ...workload.metadata, annotations } });
const canary = (version) =>
  annotated(deployment('shop', 1, `VERSION=${version} ${SERVE}`), {
    'bulkhead.io/canary': '1',
    'bulkhead.io/canary-duration': '1h',
  });
const repository = (name, directory) =>
  object('storage.bulkhead.io/v1', 'BackupRepository', name, {
    directory,
    secretName: 'backup',
    schedule: '0 3 29 2 *',
    retention: { keepDaily: 7 },
  });

const { namespace, directory, open } = setUp('changes', (namespace) => {
  const paths = [{ path: '/', pathType: 'Prefix', backend: { service: { name: 'shop', port: { number: 8098 } } } }];
  const volumes = [{ name: 'settings', configMap: { name: 'settings' } }];
  apply(
    namespace,
    deployment('shop', 1, SERVE),
    object('v1', 'Service', 'shop', { selector: { app: 'shop' }, ports: [{ port: 8098 }] }),
    object('networking.k8s.io/v1', 'Ingress', 'shop', {
      rules: [{ host: `${namespace}.example.com`, http: { paths } }],
    }),
    deployment('worker', 1),
    configMap('settings', { colour: 'green' }),
    annotated(deployment('configured', 0, SLEEP, { volumes }), { 'bulkhead.io/config-rollout': 'true' }),
    ...podWithVolume('writer'),
  );
  for (const name of ['shop', 'worker', 'configured']) ctl(`rollout status -n ${namespace} deployment/${name}`);
  // These rollouts proceed during the first tests.
  const crashing = deployment('worker', 1, `echo '${HOSTILE}'; exit 3`);
  apply(
    namespace,
    canary(2),
    annotated(crashing, { 'bulkhead.io/auto-rollback': 'true' }),
    configMap('settings', { colour: 'red' }),
  );
  ctl(`wait -n ${namespace} pod/writer --for condition=Ready --timeout 60s`);
});

test('a backup is started from the storage page, which shows its result or its error', async (t) => {
  mkdirSync(join(directory, 'backups'));
  const secret = {
    apiVersion: 'v1',
    kind: 'Secret',
    metadata: { name: 'backup' },
    stringData: { RESTIC_PASSWORD: 'hunter2' },
  };
  apply(
    namespace,
    secret,
    repository('main', join(directory, 'backups')),
    repository('spare', join(directory, 'absent')),
  );
  const page = await open(t, `/storage?ns=${namespace}`);
  await row(page, 'main').getByText('7 daily').waitFor();
  const operations = section(page, 'Backups, restores and moves');
  for (const [name, result] of [
    ['main', 'Succeeded'],
    ['spare', join(directory, 'absent')],
  ]) {
    await button(section(page, 'PersistentVolumeClaims'), 'Back up now').click();
    await page.getByRole('dialog').getByLabel('Repository', { exact: true }).selectOption(name);
    await confirm(page, 'Back up');
    await operations.getByText(result).waitFor();
  }
  await link(page, 'main').click();
  await page.getByRole('tab', { name: 'Snapshots' }).click();
  await section(page, 'Snapshots').getByText(`${namespace}/data`).waitFor();
});

test('a simulation predicts the loss of a node, marks errors in manifests and writes nothing', async (t) => {
  const node = read(namespace, 'pod/writer').spec.nodeName;
  const page = await open(t, `/nodes/${node}`);
  await link(page, 'Simulate loss').click();
  await button(page, 'Simulate').click();
  await section(page, 'Unreachable volumes').getByText(namespace).waitFor();

  await page.getByLabel('Lose nodes').fill('');
  await page.getByText('Apply manifests').click();
  const huge = {
    ...deployment('huge', 1, SLEEP, { nodeSelector: { size: 'huge' } }),
    metadata: { name: 'huge', namespace },
  };
  await page.getByLabel('YAML').fill(JSON.stringify({ ...huge, sepc: {} }, null, 1));
  await button(page, 'Simulate').click();
  await page.getByRole('button', { name: /^Line \d+$/ }).waitFor();
  await page.getByLabel('YAML').fill(JSON.stringify(huge, null, 1));
  await page.getByRole('checkbox').check();
  await button(page, 'Simulate').click();
  await section(page, 'Pods')
    .getByRole('row', { name: /deployment\/huge.*Pending/ })
    .waitFor();
  await link(section(page, 'Single points of failure'), node).waitFor();
  assert.doesNotMatch(ctl(`get deployments -n ${namespace}`), /huge/);
});

test('a canary shows its time and error rates, and only the revision in the dialog is promoted', async (t) => {
  const page = await open(t, `/deployments/${namespace}/shop`);
  const card = section(page, 'Canary');
  await card.getByText(/^in \d+m/).waitFor();
  const address = await waitFor(
    'an address',
    () => read(namespace, 'ingress/shop').status?.loadBalancer?.ingress?.[0].ip,
  );
  await waitFor('the requests of both groups', async () => {
    await request(address, `${namespace}.example.com`);
    return (await card.getByText(/of [\d,]+ requests?$/).count()) === 2;
  });

  await button(card, 'Promote').click();
  apply(namespace, canary(3));
  await page.getByText('Revision 3, beside').waitFor();
  await button(page.getByRole('dialog'), 'Promote').click();
  await page.getByRole('dialog').getByRole('alert').waitFor();
  await confirm(page, 'Cancel');

  await button(card, 'Abort').click();
  await confirm(page, 'Abort');
  await section(page, 'Rollback').getByText('Aborted', { exact: true }).waitFor();
  await button(page, 'Retry').click();
  await confirm(page, 'Retry');
  await button(card, 'Promote').click();
  await confirm(page, 'Promote');
  await card.waitFor({ state: 'detached' });
  assert.match(read(namespace, 'deployment/shop').status.rollout.phase, /^(Progressing|Verifying|Complete)$/);
});

test('a rollback shows its evidence as text, and an undo shows the pinned ConfigMap', async (t) => {
  const page = await open(t, `/deployments/${namespace}/worker`);
  await section(page, 'Rollback').getByText('CrashLoop', { exact: true }).waitFor();
  await section(page, 'Rollback').getByText(HOSTILE).waitFor();
  await page.getByRole('tab', { name: 'Revisions' }).click();
  await page.getByRole('button', { name: 'Revision 2 failed' }).click();
  await section(page, 'Evidence').getByText(HOSTILE).waitFor();

  await visit(page, `/deployments/${namespace}/configured`);
  ctl(`rollout status -n ${namespace} deployment/configured`);
  await section(page, 'Configuration').getByText('Up to date').waitFor();
  await button(page, 'Undo').click();
  await confirm(page, 'Roll back');
  await section(page, 'Configuration').getByText('Pinned').waitFor();
});
