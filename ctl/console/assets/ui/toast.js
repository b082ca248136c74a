// Short notifications about the result of an action.

import { h } from '../lib/dom.js';
import { icon } from './icons.js';

const VISIBLE_MS = 5000;
/** Errors are longer and need time to be read. */
const ERROR_VISIBLE_MS = 15000;
/** A new toast replaces the oldest one at this limit. */
const MAX_TOASTS = 3;

/**
 * @param {string} message
 * @param {'ok' | 'warning' | 'error' | 'neutral'} [tone]
 */
export function toast(message, tone = 'ok') {
  const region = document.getElementById('toasts');
  const element = h(
    'div',
    { class: `toast tone-${tone}` },
    icon(tone === 'neutral' ? 'info' : tone),
    h('span', null, message),
  );
  if (region?.childElementCount === MAX_TOASTS) region.firstElementChild?.remove();
  region?.append(element);
  setTimeout(() => element.remove(), tone === 'ok' ? VISIBLE_MS : ERROR_VISIBLE_MS);
}
