// The page of a pod: overview, logs, usage and isolation.

import assert from 'node:assert/strict';
import { readFileSync } from 'node:fs';
import { test } from 'node:test';
import { HOSTILE, apply, ctl, setUp, shellPod } from './harness.js';

const { namespace, open } = setUp('pod', (namespace) => {
  const limits = { cpu: '20m', memory: '64Mi' };
  const greeting = `echo "$TEXT"; printf '\\033[31mred\\033[0m\\n'`;
  const app = shellPod('app', `${greeting}; while :; do :; done`, {
    env: [{ name: 'TEXT', value: HOSTILE }],
    resources: { limits },
  });
  app.spec.containers.push({ name: 'flood', image: 'hello:1', command: ['sh', '-c', 'seq 1 20000; exec sleep 3600'] });
  const mount = { volumeMounts: [{ name: 'state', mountPath: '/state' }] };
  const once = shellPod(
    'once',
    'test -e /state/ran && echo second run && exec sleep 3600; touch /state/ran; echo first run; exit 3',
    mount,
  );
  once.spec.volumes = [{ name: 'state', emptyDir: {} }];
  const denied = shellPod('denied', 'unshare --mount true');
  denied.spec.restartPolicy = 'Never';
  apply(namespace, app, once, denied);
  ctl(`wait -n ${namespace} pod/app --for condition=Ready --timeout 60s`);
});

test('the overview shows containers and annotations as text, and follows a deletion', async (t) => {
  apply(namespace, { ...shellPod('brief', 'sleep 3600'), metadata: { name: 'brief', annotations: { note: HOSTILE } } });
  const page = await open(t, `/pods/${namespace}/brief`);
  await page.getByRole('table', { name: 'Containers' }).getByText('Running', { exact: true }).waitFor();
  await page.getByText(HOSTILE).waitFor();
  ctl(`delete -n ${namespace} pod/brief`);
  await page.getByText('This Pod was deleted').waitFor();
});

test('the log is text that can be followed, searched and downloaded', async (t) => {
  const page = await open(t, `/pods/${namespace}/app?tab=logs`);
  const log = page.getByRole('log');
  await log.getByText(HOSTILE).waitFor();
  await log.getByText('red', { exact: true }).waitFor();
  ctl(['exec', '-n', namespace, 'app', '-c', 'main', '--', 'sh', '-c', 'echo "late (line)" >/proc/1/fd/1']);
  await log.getByText('late (line)').waitFor();

  await page.getByRole('searchbox', { name: 'Search the log' }).fill('(LINE');
  assert.deepEqual(await log.locator('div > span').allTextContents(), ['late (line)']);
  await page.reload();
  await log.locator('mark', { hasText: '(line' }).waitFor();

  const [download] = await Promise.all([
    page.waitForEvent('download'),
    page.getByRole('button', { name: 'Download' }).click(),
  ]);
  assert.ok(readFileSync(await download.path(), 'utf8').includes(HOSTILE));
});

test('a long log keeps its last lines, and scrolling up stops following', async (t) => {
  const page = await open(t, `/pods/${namespace}/app?tab=logs`);
  await page.getByRole('combobox', { name: 'Container' }).selectOption('flood');
  const log = page.getByRole('log');
  await log.getByText('20000', { exact: true }).waitFor();
  assert.equal(await log.locator('div').count(), 5000);
  await log.evaluate((element) => (element.scrollTop = 0));
  await page.getByRole('button', { name: 'Follow', pressed: false }).click();
  await page.getByRole('button', { name: 'Follow', pressed: true }).waitFor();
});

test('the log moves to a restarted container, and shows the previous one on request', async (t) => {
  const page = await open(t, `/pods/${namespace}/once?tab=logs`);
  await page.getByRole('log').getByText('second run').waitFor();
  await page.getByRole('checkbox', { name: 'Previous container' }).check();
  await page.getByRole('log').getByText('first run').waitFor();
  assert.equal(await page.getByText('second run').count(), 0);
});

test('the isolation view compares each layer with the kernel', async (t) => {
  const page = await open(t, `/pods/${namespace}/app?tab=isolation`);
  const layers = page.getByRole('table', { name: 'Isolation of main' });
  for (const layer of ['seccomp', 'capabilities', 'user namespace']) {
    await layers.getByRole('row', { name: layer }).first().getByText('Verified').waitFor();
  }
});

test('the isolation view names the system call that stopped a program', async (t) => {
  const page = await open(t, `/pods/${namespace}/denied?tab=isolation`);
  await page.getByRole('region', { name: 'Restricted by seccomp' }).getByText('unshare').first().waitFor();
});

// This test is last, because the first sample takes up to half a minute.
test('the charts show a container that is throttled at its limit', async (t) => {
  const page = await open(t, `/pods/${namespace}/app?tab=usage`);
  await page.getByRole('img', { name: /^CPU throttling: peak [1-9]\d+%/ }).waitFor();
  await page.getByRole('region', { name: 'CPU', exact: true }).getByText('of 20m').waitFor();
  await page.getByRole('img', { name: /^Memory: peak [\d.]+ [KM]iB/ }).waitFor();
  await page.getByRole('img', { name: /^Network/ }).press('ArrowLeft');
  await page
    .getByRole('region', { name: 'Memory' })
    .getByText(/^at \d/)
    .waitFor();
});
