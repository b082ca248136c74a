// The pages that show an application: Overview, Workloads, Network and Events.

import assert from 'node:assert/strict';
import { test } from 'node:test';
import { button, confirm, deployment, link, podWithVolume, read, row, section, SLEEP, visit } from './fixtures.js';
import { apply, ctl, HOSTILE, setUp, shellPod, waitFor } from './harness.js';

const networking = (kind, name, spec) => ({ apiVersion: 'networking.k8s.io/v1', kind, metadata: { name }, spec });
const service = (name) => ({
  apiVersion: 'v1',
  kind: 'Service',
  metadata: { name },
  spec: { selector: { app: name }, ports: [{ port: 80 }] },
});
const route = (name) => ({
  path: `/${name}`,
  pathType: 'Prefix',
  backend: { service: { name, port: { number: 80 } } },
});

const { namespace, open, consoleWithRole } = setUp('workloads', (namespace) => {
  // Without the probe, the pods would be ready for a moment after each restart.
  const crashing = shellPod('broken', `echo '${HOSTILE}' >&2; exit 1`, { readinessProbe: { tcpSocket: { port: 80 } } });
  const jobTemplate = { spec: { template: { spec: { ...shellPod('nightly', 'true').spec, restartPolicy: 'Never' } } } };
  apply(
    namespace,
    deployment('web', 1),
    deployment('broken', 2, SLEEP, crashing.spec),
    {
      apiVersion: 'batch/v1',
      kind: 'CronJob',
      metadata: { name: 'nightly' },
      spec: { schedule: '0 0 29 2 *', jobTemplate },
    },
    shellPod('unready', SLEEP, { readinessProbe: { exec: { command: ['sh', '-c', `echo '${HOSTILE}'; exit 1`] } } }),
    service('web'),
    service('orphan'),
    networking('Ingress', 'site', {
      rules: [{ host: `${namespace}.example.com`, http: { paths: [route('web'), route('missing')] } }],
    }),
    networking('NetworkPolicy', 'guard', {
      podSelector: { matchExpressions: [{ key: 'app', operator: 'In', values: ['web'] }] },
      ingress: [{ from: [{ podSelector: { matchLabels: { app: 'client' } } }], ports: [{ port: 80 }] }],
    }),
    ...podWithVolume('writer'),
  );
});

const rolloutIsComplete = (page, ready) =>
  section(page, 'Rollout').filter({ hasText: 'Complete' }).getByText(ready).waitFor();

test('a rollout is followed live through scale, restart, undo and a rollback from its revisions', async (t) => {
  const page = await open(t, `/workloads?ns=${namespace}`);
  await row(page, 'web').getByText('1/1').waitFor();
  await link(page, 'web').click();
  await button(page, 'Scale').click();
  await page.getByLabel('Replicas').fill('2');
  await confirm(page, 'Scale');
  await rolloutIsComplete(page, '2 of 2 pods ready');

  await button(page, 'Restart').click();
  await confirm(page, 'Restart');
  await link(page, 'Revision 2').waitFor();
  await link(page, 'Revision 1').waitFor({ state: 'detached' });

  const metadata = { annotations: { 'kubernetes.io/change-cause': HOSTILE } };
  ctl([
    'patch',
    '-n',
    namespace,
    'deployment/web',
    '-p',
    JSON.stringify({ metadata, spec: { template: { metadata } } }),
  ]);
  await link(page, 'Revision 3').waitFor();
  await page.getByRole('tab', { name: 'Revisions' }).click();
  await section(page, 'Revision 3').locator('ins', { hasText: 'alert(1)' }).waitFor();
  await button(page, 'Undo').click();
  await page.getByRole('dialog', { name: 'Roll web back to revision 2?' }).waitFor();
  await confirm(page, 'Roll back');
  await section(page, 'Revision 4').locator('del', { hasText: 'alert(1)' }).waitFor();

  await page.getByRole('button', { name: /^Revision 1/ }).click();
  await button(page, 'Roll back to this revision').click();
  await confirm(page, 'Roll back');
  const { spec } = read(namespace, 'deployment/web');
  assert.deepEqual([spec.replicas, spec.template.metadata.annotations], [2, undefined]);
});

test('the overview explains a failing workload once, and its map leads to the pods', async (t) => {
  const page = await open(t, `/?ns=${namespace}`);
  const problem = section(page, 'Problems').locator('.problems > li', { has: link(page, 'broken') });
  await problem.getByText('2 pods').first().waitFor();
  await problem.getByText(HOSTILE).first().waitFor();
  assert.equal(await section(page, 'Problems').locator('.row-link', { hasText: 'broken' }).count(), 1);
  await section(page, 'Controllers').getByRole('cell', { name: 'leader' }).waitFor();
  await section(page, 'Controllers').getByRole('cell', { name: 'follower' }).nth(1).waitFor();

  await page.getByRole('radio', { name: 'Memory' }).check();
  await page.locator('.pod-grid .heat-0').first().waitFor();
  await page.getByRole('radio', { name: 'Health' }).check();
  await page
    .locator('.pod-grid:has(.tone-error)')
    .first()
    .click({ position: { x: 4, y: 4 } });
  await page.getByRole('heading', { name: /^broken-/ }).waitFor();
});

test('workloads, pods and events are filtered by kind, health and type', async (t) => {
  const page = await open(t, `/workloads?ns=${namespace}`);
  await link(page, 'web').waitFor();
  await page.getByRole('radio', { name: 'CronJobs' }).check();
  await link(page, 'web').waitFor({ state: 'detached' });
  await link(page, 'nightly').click();
  ctl(`create job -n ${namespace} manual --from cronjob/nightly`);
  await link(section(page, 'Jobs'), 'manual').click();
  await section(page, 'Details').getByText('1 of 1').waitFor();

  await link(page.getByRole('navigation', { name: 'Main' }), 'Pods').click();
  await page.getByRole('button', { name: /^Failing/ }).click();
  await link(page, 'writer').waitFor({ state: 'detached' });
  await page
    .getByRole('link', { name: /^broken-/ })
    .first()
    .waitFor();

  await link(page, 'Events').click();
  await link(page, 'Deployment/web').first().waitFor();
  await page.getByRole('radio', { name: 'Warnings' }).check();
  await link(page, 'Deployment/web').first().waitFor({ state: 'detached' });
  await row(page, 'Pod/unready').getByText(HOSTILE).first().waitFor();
});

test('the network graph shows routes, policies and broken references, and follows changes', async (t) => {
  const page = await open(t, `/network?ns=${namespace}`);
  const box = (column, name) => page.getByRole('group', { name: column, exact: true }).filter({ hasText: name });
  await box('Ingress', 'site').getByText(`${namespace}.example.com`).waitFor();
  await box('Service', 'missing').getByText('The Service does not exist').waitFor();
  await box('Service', 'orphan').getByText('No pod matches its selector').waitFor();
  await box('NetworkPolicy', 'guard').getByText('From app=client on 80').waitFor();
  await link(box('Pods', 'web'), 'web').waitFor();
  await waitFor('four edges', async () => (await page.locator('.graph > svg path').count()) === 4);
  ctl(`delete -n ${namespace} networkpolicy/guard`);
  await box('NetworkPolicy', 'Accepts all traffic').waitFor();
  await link(box('Service', 'web'), 'web').click();
  await section(page, 'Pods').getByRole('link', { name: /^web-/ }).first().waitFor();
  ctl(['patch', '-n', namespace, 'service/web', '-p', '{"spec": {"selector": {"app": "other"}}}']);
  await page.getByText('No pod matches app=other.').waitFor();
});

test('a viewer sees the application, and each disabled action names the missing permission', async (t) => {
  const page = await open(t, '/', { server: await consoleWithRole('view') });
  await link(section(page, 'Problems'), 'broken').click();
  for (const name of ['Scale', 'Restart', 'Undo', 'Delete']) {
    await button(page, name)
      .and(page.getByTitle(/^You need permission to \w+ deployments/))
      .click({ force: true });
  }
  assert.equal(await page.getByRole('dialog').count(), 0);
  await visit(page, `/storage?ns=${namespace}`);
  await row(page, 'data').getByText('Bound').waitFor();
  await section(page, 'PersistentVolumes').getByText('Access denied').waitFor();
});
