// Navigation, URLs, the keyboard, themes, narrow windows and the behaviour of long live tables.

import assert from 'node:assert/strict';
import { test } from 'node:test';
import { button, configMap, deployment, link, visit } from './fixtures.js';
import { apply, ctl, setUp, waitFor } from './harness.js';

const ROWS = 300;
const nameOf = (index) => `entry-${String(index).padStart(3, '0')}`;

const { namespace, open } = setUp('shell', (namespace) => {
  apply(namespace, deployment('idle', 0), ...Array.from({ length: ROWS }, (_, index) => configMap(nameOf(index))));
});

const heading = (page, name) => page.getByRole('heading', { level: 1, name, exact: true }).waitFor();
const focusedText = (page) => page.evaluate(() => document.activeElement.textContent);

test('the keyboard selects a namespace, searches, filters, and moves through rows and tabs', async (t) => {
  const page = await open(t, '/kinds');
  await heading(page, 'All kinds');
  await page.keyboard.press('?');
  await page.getByRole('dialog', { name: 'Keyboard shortcuts' }).waitFor();
  await page.keyboard.press('Escape');
  await page.keyboard.type(`n${namespace}`);
  await page.getByRole('option', { name: namespace, selected: true }).waitFor();
  await page.keyboard.press('Enter');
  await button(page, namespace).waitFor();
  await page.keyboard.type('gw');
  await link(page, 'idle').waitFor();
  assert.equal(new URL(page.url()).search, `?ns=${namespace}`);

  await page.keyboard.press('Control+k');
  await page.keyboard.type('cm');
  await page.getByRole('option', { name: 'ConfigMaps', selected: true }).waitFor();
  await page.keyboard.press('Enter');
  await heading(page, 'ConfigMaps');
  await page.keyboard.type('/entry-12');
  await page.locator('.row-count', { hasText: /^10 of/ }).waitFor();
  await page.keyboard.press('ArrowDown');
  await page.keyboard.type('jjk');
  assert.equal(await focusedText(page), 'entry-121');
  await page.keyboard.press('Enter');
  await page.getByRole('tab', { name: 'Overview' }).press('ArrowLeft');
  await page.getByRole('tab', { name: 'History', selected: true }).waitFor();
  assert.equal(await focusedText(page), 'History');

  await page.keyboard.press('Control+k');
  await page.keyboard.type('idle');
  await page.getByRole('option', { name: 'idle Deployment' }).click();
  await heading(page, 'idle');
});

test('the URL restores the filter, the order and the tab', async (t) => {
  const page = await open(t, `/configmaps?ns=${namespace}`);
  await page.getByRole('searchbox').fill('entry-20');
  await button(page, 'Name').dblclick();
  await page.reload();
  await page.locator('tbody tr:first-child', { hasText: 'entry-209' }).getByRole('link').click();
  await page.getByRole('tab', { name: 'YAML' }).click();
  await page.reload();
  await page.getByRole('group', { name: 'YAML' }).getByText('entry-209').waitFor();
  await page.goBack();
  await page.getByRole('tab', { name: 'Overview', selected: true }).waitFor();
  await page.goBack();
  assert.equal(await page.getByRole('searchbox').inputValue(), 'entry-20');
});

test('a long table renders a window, and an update keeps the focus, the selection and the scroll position', async (t) => {
  const page = await open(t, `/configmaps?ns=${namespace}&q=entry`);
  // The first rows can arrive before the complete list, while the table is too short to scroll.
  await page.locator('.row-count', { hasText: new RegExp(`^${ROWS}( of \\d+)?$`) }).waitFor();
  const scroller = page.locator('.virtual');
  await scroller.evaluate((element) => (element.scrollTop = 36 * 200));
  await link(page, nameOf(205)).focus();
  await link(page, nameOf(206)).evaluate((element) => getSelection().selectAllChildren(element));
  await link(page, nameOf(205)).focus();
  assert.ok((await page.getByRole('row').count()) < ROWS / 2);
  const state = () =>
    scroller.evaluate((element) => [element.scrollTop, document.activeElement.textContent, String(getSelection())]);
  const before = await state();

  apply(namespace, configMap('entry-203a'));
  await link(page, 'entry-203a').waitFor();
  ctl(`delete -n ${namespace} configmap/entry-203a`);
  await link(page, 'entry-203a').waitFor({ state: 'detached' });
  assert.deepEqual(await state(), before);
  await scroller.evaluate((element) => (element.scrollTop = element.scrollHeight));
  await link(page, nameOf(ROWS - 1)).waitFor();
});

test('empty lists, unknown pages and missing objects have their own states', async (t) => {
  const page = await open(t, `/cronjobs?ns=${namespace}`);
  await page.getByText(`There is no CronJob in the namespace ${namespace}.`).waitFor();
  await visit(page, `/configmaps?ns=${namespace}&q=nothing-has-this-name`);
  await page.getByText('No matches').waitFor();
  for (const path of ['/no-such-kind', '/configmaps/without-namespace', '/a/b/c/d']) {
    await visit(page, path);
    await page.getByText(`No page or kind matches ${path}.`).waitFor();
  }
  await visit(page, `/configmaps/${namespace}/late`);
  await page.getByText('There is no ConfigMap late').waitFor();
  apply(namespace, configMap('late', { greeting: 'finally' }));
  await page.getByText('finally', { exact: true }).waitFor();
  ctl(`delete -n ${namespace} configmap/late`);
  await page.getByText('This ConfigMap was deleted.').waitFor();
});

test('the theme follows the system until the user switches it, and text has a contrast of 4.5 in both', async (t) => {
  const page = await open(t, '/kinds', { colorScheme: 'dark' });
  await heading(page, 'All kinds');
  const luminances = (names) =>
    page.evaluate(
      (names) =>
        names.map((name) => {
          document.body.style.caretColor = `var(--${name})`;
          const linear = getComputedStyle(document.body)
            .caretColor.match(/\d+/g)
            .map((value) => ((value / 255 + 0.055) / 1.055) ** 2.4);
          return 0.2126 * linear[0] + 0.7152 * linear[1] + 0.0722 * linear[2];
        }),
      names,
    );

  for (const dark of [true, false]) {
    const surfaces = await luminances(['canvas', 'surface', 'surface-raised', 'surface-sunken']);
    assert.equal(surfaces[0] < 0.5, dark);
    for (const text of await luminances([
      'text',
      'text-soft',
      'text-muted',
      'accent',
      'ok',
      'warning',
      'error',
      'violet',
    ])) {
      for (const surface of surfaces)
        assert.ok((Math.max(text, surface) + 0.05) / (Math.min(text, surface) + 0.05) >= 4.5);
    }
    await button(page, 'Switch between light and dark').click();
    await page.reload();
    await heading(page, 'All kinds');
  }
});

test('every page fits a narrow window and is reachable through the menu', async (t) => {
  const page = await open(t, `/deployments/${namespace}/idle`, { viewport: { width: 390, height: 700 } });
  const fits = async () => {
    await waitFor('the content', async () => (await page.locator('.skeleton').count()) === 0);
    const overflows = await page.evaluate(() =>
      [document.body, document.querySelector('main')].map((box) => box.scrollWidth - box.clientWidth),
    );
    assert.deepEqual(overflows, [0, 0], page.url());
  };
  await heading(page, 'idle');
  await fits();
  for (const name of [
    'Overview',
    'Workloads',
    'Pods',
    'Network',
    'Storage',
    'Nodes',
    'Events',
    'Simulate',
    'All kinds',
  ]) {
    await button(page, 'Menu').click();
    await link(page.getByRole('navigation', { name: 'Main' }), name).click();
    await heading(page, name);
    await fits();
  }
});
