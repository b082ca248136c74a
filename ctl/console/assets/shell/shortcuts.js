// Keyboard shortcuts and their help dialog.

import { h } from '../lib/dom.js';
import { navigate } from '../lib/router.js';
import { listUrl } from '../lib/urls.js';
import { button } from '../ui/controls.js';
import { openDialog } from '../ui/dialog.js';
import { openNamespacePicker, openSearch } from './search.js';
import { SECTIONS } from './sections.js';
import { toggleTheme } from './theme.js';

/** @typedef {{ keys: string, label: string, run: () => void }} Shortcut Keys that follow each other are separated by a space. */

/** @type {Shortcut[]} */
const ACTIONS = [
  { keys: '/', label: 'Filter the page', run: focusFilter },
  { keys: 'n', label: 'Select a namespace', run: openNamespacePicker },
  { keys: 'j', label: 'Next row', run: () => moveRowFocus(1) },
  { keys: 'k', label: 'Previous row', run: () => moveRowFocus(-1) },
  { keys: 't', label: 'Light or dark mode', run: toggleTheme },
  { keys: '?', label: 'Keyboard shortcuts', run: openHelp },
];

/** @type {Shortcut[]} */
const DESTINATIONS = SECTIONS.filter(({ key }) => key).map(({ key, label, page }) => ({
  keys: `g ${key}`,
  label,
  run: () => navigate(listUrl(page)),
}));

export function installShortcuts() {
  let prefix = '';
  document.addEventListener('keydown', (event) => {
    if (event.defaultPrevented || event.altKey || document.querySelector('dialog[open]')) return;
    const run = findAction(event, prefix);
    prefix = event.key === 'g' && !isTyping(event) ? 'g ' : '';
    if (!run) return;
    event.preventDefault();
    run();
  });
}

export function openHelp() {
  const list = (/** @type {string} */ title, /** @type {{ keys: string, label: string }[]} */ shortcuts) =>
    h(
      'section',
      null,
      h('h3', null, title),
      h(
        'dl',
        null,
        shortcuts.map(({ keys, label }) =>
          h(
            'div',
            null,
            h('dt', null, label),
            h(
              'dd',
              null,
              keys.split(' ').map((key) => h('kbd', null, key)),
            ),
          ),
        ),
      ),
    );
  const general = [{ keys: 'Ctrl+K', label: 'Search' }, ...ACTIONS, { keys: 'Ctrl+Enter', label: 'Review an edit' }];
  const dialog = openDialog(
    { label: 'Keyboard shortcuts' },
    h(
      'form',
      null,
      h('h2', null, 'Keyboard shortcuts'),
      h('div', { class: 'dialog-body shortcuts' }, list('General', general), list('Go to', DESTINATIONS)),
      h('footer', null, button('Close', { onClick: () => dialog.close() })),
    ),
  );
}

/**
 * @param {KeyboardEvent} event
 * @param {string} prefix
 */
function findAction(event, prefix) {
  if (event.ctrlKey || event.metaKey) return event.key === 'k' ? openSearch : undefined;
  if (event.target instanceof Element && event.target.matches('.row-link, .search-field input')) {
    if (event.key === 'ArrowDown') return () => moveRowFocus(1);
    if (event.key === 'ArrowUp') return () => moveRowFocus(-1);
  }
  return isTyping(event)
    ? undefined
    : [...ACTIONS, ...DESTINATIONS].find(({ keys }) => keys === prefix + event.key)?.run;
}

/** @param {KeyboardEvent} event */
function isTyping({ target }) {
  return target instanceof Element && target.matches('textarea, select, input:not([type=radio], [type=checkbox])');
}

function focusFilter() {
  const filter = document.querySelector('main .search-field input');
  if (filter instanceof HTMLInputElement) filter.focus();
  else openSearch();
}

/** @param {1 | -1} step */
function moveRowFocus(step) {
  const links = [...document.querySelectorAll('main .row-link')];
  const next = links[links.findIndex((link) => link === document.activeElement) + step];
  if (next instanceof HTMLElement) next.focus();
}
