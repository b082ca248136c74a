// Shows whether the pages are live.

import { watchConnection } from '../api.js';
import { h } from '../lib/dom.js';
import { Live } from '../lib/live.js';
import { status } from '../ui/badge.js';
import { icon } from '../ui/icons.js';
import { emptyState, inlineCode } from '../ui/states.js';

/** @import { Connection } from '../api-types.js' */

export const connection = /** @type {Live<Connection>} */ (new Live());
watchConnection((value) => connection.set(value));

export function connectionIndicator() {
  const state = connection.value?.state;
  const indicator =
    state === 'connected'
      ? status('Live', 'ok')
      : state === 'connecting'
        ? status('Connecting', 'neutral')
        : status('Disconnected', 'error');
  return h('span', { class: 'connection' }, indicator);
}

export function connectionBanner() {
  if (connection.value?.state === 'cluster-unreachable') {
    return banner(
      'The cluster is unreachable.',
      `The page shows the last known state and reconnects by itself. ${connection.value.message}`,
    );
  }
  return (
    connection.value?.state === 'console-unreachable' &&
    banner('The console is not running.', 'The page shows the last known state. Run `ctl ui` again and open its link.')
  );
}

export function signedOutPage() {
  const text = inlineCode(
    'This browser has no token for this run of the console. Open the link that `ctl ui` printed in your terminal.',
  );
  return h('div', { class: 'signed-out', role: 'alert' }, emptyState({ icon: 'lock', title: 'Not signed in', text }));
}

/**
 * @param {string} title
 * @param {string} text
 */
function banner(title, text) {
  return h(
    'div',
    { class: 'banner tone-warning' },
    icon('offline'),
    h('p', null, h('strong', null, title), ' ', inlineCode(text)),
  );
}
