// The pages of any kind: custom resources, YAML editing, history, Secrets and deletion.

import assert from 'node:assert/strict';
import { after, test } from 'node:test';
import { button, configMap, confirm, link, read, row, section, visit } from './fixtures.js';
import { apply, ctl, HOSTILE, setUp } from './harness.js';

const { namespace, open } = setUp('objects');
const editor = (page) => page.getByRole('textbox', { name: 'YAML' });

const group = `${namespace}.example.com`;
const widgets = {
  apiVersion: 'apiextensions.k8s.io/v1',
  kind: 'CustomResourceDefinition',
  metadata: { name: `widgets.${group}` },
  spec: {
    group,
    scope: 'Namespaced',
    names: { kind: 'Widget', plural: 'widgets' },
    versions: [
      {
        name: 'v1',
        served: true,
        storage: true,
        additionalPrinterColumns: [{ name: HOSTILE, type: 'string', jsonPath: '.spec.colour' }],
        schema: { openAPIV3Schema: { type: 'object', 'x-kubernetes-preserve-unknown-fields': true } },
      },
    ],
  },
};
after(() => ctl(`delete crd widgets.${group} --ignore-not-found --wait=false`));

/** Replaces a part of the editor's text. */
async function replace(page, from, to) {
  await editor(page).fill((await editor(page).inputValue()).replace(from, to));
}

test('a new custom resource is created, listed, edited and deleted, with hostile strings in every field', async (t) => {
  const page = await open(t, `/create?ns=${namespace}`);
  await editor(page).waitFor();
  apply(namespace, widgets);
  const widget = {
    apiVersion: `${group}/v1`,
    kind: 'Widget',
    metadata: { name: 'first', annotations: { note: HOSTILE } },
    spec: { colour: HOSTILE, size: 'small' },
    status: {
      conditions: [
        { type: HOSTILE, status: HOSTILE, reason: HOSTILE, message: HOSTILE, lastTransitionTime: HOSTILE },
        null,
        { type: 'Odd', status: {} },
      ],
    },
  };
  await editor(page).fill(JSON.stringify(widget));
  await button(page, 'Review changes').click();
  await page.getByRole('dialog').locator('ins', { hasText: 'size: small' }).waitFor();
  await confirm(page, 'Apply');
  await section(page, 'Details').getByText(HOSTILE, { exact: true }).last().waitFor();
  await section(page, 'Conditions').getByRole('cell', { name: HOSTILE, exact: true }).first().waitFor();

  await link(page, 'All kinds').click();
  await link(section(page, group), 'Widgets').click();
  await row(page, 'first').getByText(HOSTILE).waitFor();
  await link(page, 'first').click();
  await page.getByRole('tab', { name: 'YAML' }).click();
  await button(page, 'Edit').click();
  await replace(page, 'size: small', 'size: large');
  await editor(page).press('Control+Enter');
  await confirm(page, 'Apply');
  await page.getByRole('group', { name: 'YAML' }).getByText('size: large').waitFor();

  await button(page, 'Delete').click();
  await page.keyboard.press('Enter');
  await page.getByRole('dialog').waitFor({ state: 'detached' });
  assert.equal(read(namespace, `widgets.${group}/first`).spec.size, 'large', 'Enter cancels a destructive dialog');
  await button(page, 'Delete').click();
  await confirm(page, 'Delete');
  await page.getByText('No Widgets').waitFor();
});

test('an edit shows errors at their line, survives an update, and reports the conflict', async (t) => {
  apply(namespace, configMap('edited', { colour: 'red' }));
  const page = await open(t, `/configmaps/${namespace}/edited?tab=yaml`);
  await button(page, 'Edit').click();
  await replace(page, /^data:/m, 'dta:');
  await button(page, 'Review changes').click();
  const line = (await editor(page).inputValue()).split('\n').indexOf('dta:') + 1;
  await button(page, `Line ${line}`).waitFor();
  assert.equal(await page.locator('[data-problem]').textContent(), 'dta:');

  await replace(page, 'dta:\n  colour: red', 'data:\n  colour: blue');
  apply(namespace, configMap('edited', { colour: 'green' }));
  await button(page, 'Review changes').click();
  await page
    .getByRole('alert')
    .getByText(/changed|modified/)
    .waitFor();
  assert.match(await editor(page).inputValue(), /colour: blue/);
  assert.equal(read(namespace, 'configmap/edited').data.colour, 'green');

  const asked = page.waitForEvent('dialog');
  await link(page, 'Events').click();
  assert.match((await asked).message(), /unsaved/);
});

test('the history shows each change and restores a revision', async (t) => {
  apply(namespace, configMap('versioned', { text: HOSTILE }));
  apply(namespace, configMap('versioned', { text: 'second' }));
  const page = await open(t, `/configmaps/${namespace}/versioned?tab=history`);
  await page.locator('del', { hasText: 'alert(1)' }).waitFor();
  await page.locator('ins', { hasText: 'text: second' }).waitFor();
  await page.getByRole('list', { name: 'Revisions' }).getByRole('button').last().click();
  await button(page, 'Restore this revision').click();
  await confirm(page, 'Restore');
  assert.equal(read(namespace, 'configmap/versioned').data.text, HOSTILE);
  await page.getByRole('tab', { name: 'Overview' }).click();
  await section(page, 'Data').getByText(HOSTILE).waitFor();
});

test('the values of a Secret do not reach the browser until they are requested', async (t) => {
  const secret = (password) => ({
    apiVersion: 'v1',
    kind: 'Secret',
    metadata: { name: 'db' },
    stringData: { password, markup: HOSTILE },
  });
  apply(namespace, secret('old-hunter2'));
  apply(namespace, secret('new-hunter2'));
  const page = await open(t, `/secrets/${namespace}/db?tab=history`);
  await page
    .getByRole('group', { name: 'Differences' })
    .or(page.getByText('No differences'))
    .or(page.getByText('No history'))
    .waitFor();
  await page.getByRole('tab', { name: 'YAML' }).click();
  await page.getByRole('group', { name: 'YAML' }).waitFor();
  await button(page, 'Edit').click();
  await confirm(page, 'Cancel');
  await page.getByRole('tab', { name: 'Overview' }).click();
  await button(page.getByRole('listitem', { name: 'markup' }), 'Reveal').click();
  await page.getByText(HOSTILE).waitFor();
  for (const value of ['hunter2', btoa('old-hunter2'), btoa('new-hunter2')])
    assert.ok(!page.received.join().includes(value), value);

  await button(page.getByRole('listitem', { name: 'password' }), 'Reveal').click();
  await page.getByText('new-hunter2').waitFor();
  await button(page.getByRole('listitem', { name: 'password' }), 'Hide').click();
  await page.getByText('new-hunter2').waitFor({ state: 'detached' });
});

test('hostile names and URLs are text', async (t) => {
  // RBAC objects have the least restricted names.
  const name = '<img src=x onerror=alert(1)>?#&';
  apply(namespace, { apiVersion: 'rbac.authorization.k8s.io/v1', kind: 'Role', metadata: { name } });
  const page = await open(t, `/roles?ns=${namespace}`);
  await link(page, name).click();
  await page.getByRole('heading', { name }).waitFor();
  await button(page, 'Delete').click();
  await page.getByRole('dialog').getByText(name).waitFor();
  await confirm(page, 'Cancel');

  const hostile = encodeURIComponent(HOSTILE);
  for (const path of ['', 'workloads', 'network', 'storage', 'events', 'pods', `configmaps/${hostile}/${hostile}`]) {
    await visit(
      page,
      `/${path}?${['ns', 'q', 'kind', 'sort', 'health', 'colour', 'tab'].map((key) => `${key}=${hostile}`).join('&')}`,
    );
    await page.locator('main .state').first().waitFor();
  }
  assert.equal(await page.locator('main img, main script').count(), 0);
});
