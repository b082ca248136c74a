// The building blocks of a page.

import { classes, h } from '../lib/dom.js';
import { icon } from './icons.js';

/** @import { Child, Children } from '../lib/dom.js' */

/**
 * @typedef {object} HeaderOptions
 * @property {string} title Also becomes the title of the browser tab.
 * @property {{ label: string, href?: string }[]} [crumbs] The pages above this one.
 * @property {Child} [badges]
 * @property {Child} [summary]
 * @property {Child} [actions]
 */

/** @param {HeaderOptions} options */
export function pageHeader({ title, crumbs, badges, summary, actions }) {
  document.title = `${title} · Bulkhead`;
  return h(
    'header',
    { class: 'page-header' },
    crumbs &&
      h(
        'nav',
        { class: 'crumbs', 'aria-label': 'Breadcrumbs' },
        crumbs.map(({ label, href }, index) => [
          index > 0 && icon('right'),
          href ? h('a', { href }, label) : h('span', null, label),
        ]),
      ),
    h('div', { class: 'page-title' }, h('h1', null, title), badges),
    h('div', { class: 'page-actions' }, actions),
    summary && h('p', { class: 'page-summary' }, summary),
  );
}

/**
 * A titled section. With `flush`, the content touches the borders, which suits tables.
 * @param {{ title?: string, note?: Child, actions?: Child, flush?: boolean }} options
 * @param {Children} children
 */
export function card({ title, note, actions, flush }, ...children) {
  return h(
    'section',
    { key: title, class: 'card', 'aria-label': title },
    title &&
      h(
        'header',
        null,
        h('h2', null, title),
        note && h('span', { class: 'muted' }, note),
        actions && h('div', { class: 'card-actions' }, actions),
      ),
    h('div', { class: classes('card-body', flush && 'flush') }, children),
  );
}

/**
 * A list of names and values. Entries without a value are omitted.
 * @param {[string, Child][]} entries
 */
export function facts(entries) {
  return h(
    'dl',
    { class: 'facts' },
    entries
      .filter(([, value]) => value === 0 || (Array.isArray(value) ? value.length > 0 : value))
      .map(([name, value]) => h('div', { key: name }, h('dt', null, name), h('dd', null, value))),
  );
}

/** @typedef {[label: string, value: Child, detail?: string]} Counter */

/**
 * A row of large figures.
 * @param {Counter[]} entries
 */
export function counters(entries) {
  return h(
    'dl',
    { class: 'counters' },
    entries.map(([label, value, detail]) =>
      h('div', null, h('dt', null, label), h('dd', null, value, detail && h('span', { class: 'subtitle' }, detail))),
    ),
  );
}

/**
 * Arranges sections vertically.
 * @param {Children} children
 */
export function stack(...children) {
  return h('div', { class: 'stack' }, children);
}

/**
 * Arranges sections side by side if the window is wide enough.
 * @param {Children} children
 */
export function columns(...children) {
  return h('div', { class: 'columns' }, children);
}

/**
 * A row of filters and buttons.
 * @param {Children} children
 */
export function toolbar(...children) {
  return h('div', { class: 'toolbar' }, children);
}

/**
 * A highlighted message inside a page.
 * @param {'ok' | 'warning' | 'error' | 'info'} tone
 * @param {Children} children
 */
export function notice(tone, ...children) {
  return h(
    'div',
    { class: `notice tone-${tone}`, role: tone === 'error' && 'alert' },
    icon(tone),
    h('div', null, children),
  );
}
