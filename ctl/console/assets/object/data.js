// The entries of a ConfigMap or Secret. A Secret's value reaches the browser only when the user requests it.

import { revealSecret } from '../api.js';
import { h } from '../lib/dom.js';
import { Live, region } from '../lib/live.js';
import { badge } from '../ui/badge.js';
import { button, copyButton } from '../ui/controls.js';
import { card } from '../ui/layout.js';
import { emptyState } from '../ui/states.js';

/** @import { Child } from '../lib/dom.js' */
/** @import { Subject } from './page.js' */

/**
 * @param {Subject} subject
 * @param {AbortSignal} signal
 */
export function configMapData(subject, signal) {
  return region([subject.changes], signal, () => {
    const { data = {}, binaryData = {} } = subject.item.object;
    return dataCard([
      ...Object.entries(data).map(([key, value]) =>
        entry(
          key,
          copyButton(`Copy ${key}`, () => value),
          value,
        ),
      ),
      ...Object.entries(binaryData).map(([key, value]) => entry(key, badge('base64'), value)),
    ]);
  });
}

/**
 * @param {Subject} subject
 * @param {AbortSignal} signal
 */
export function secretData(subject, signal) {
  /** @type {Map<string, { value: string, binary: boolean }>} */
  const revealed = new Map();
  const toggled = new Live();
  // A change may have replaced the values, so they are hidden again.
  subject.changes.subscribe(() => revealed.clear(), signal);

  /** @param {string} key */
  async function toggle(key) {
    if (!revealed.delete(key)) revealed.set(key, await revealSecret(subject.ref, key));
    toggled.notify();
  }

  return region([subject.changes, toggled], signal, () =>
    dataCard(
      Object.keys(subject.item.object.data ?? {}).map((key) => {
        const shown = revealed.get(key);
        const actions = [
          h(
            'span',
            { class: 'toolbar' },
            shown?.binary && badge('base64'),
            shown && copyButton(`Copy ${key}`, () => shown.value),
          ),
          button(shown ? 'Hide' : 'Reveal', { icon: 'eye', onClick: () => toggle(key) }),
        ];
        return entry(
          key,
          actions,
          shown ? shown.value : h('span', { class: 'muted', role: 'img', 'aria-label': 'Hidden' }, '••••••••••••'),
        );
      }),
    ),
  );
}

/** @param {Node[]} entries */
function dataCard(entries) {
  return card(
    { title: 'Data', flush: true },
    entries.length > 0
      ? h('ul', { class: 'data-entries' }, entries)
      : emptyState({ icon: 'file', title: 'No entries' }),
  );
}

/**
 * @param {string} key
 * @param {Child} actions
 * @param {Child} value
 */
function entry(key, actions, value) {
  return h(
    'li',
    { key, 'aria-label': key },
    h('h3', null, key),
    h('div', { class: 'card-actions' }, actions),
    h('pre', null, value),
  );
}
