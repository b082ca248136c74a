// The views of a page or section that has no content to show.

import { h } from '../lib/dom.js';
import { icon } from './icons.js';

/** @import { Child } from '../lib/dom.js' */
/** @import { Live } from '../lib/live.js' */
/** @import { IconName } from './icons.js' */

/**
 * @param {{ icon: IconName, title: string, text?: Child, action?: Child, tone?: 'ok' | 'warning' | 'error' }} options
 */
export function emptyState({ icon: iconName, title, text, action, tone }) {
  return h(
    'div',
    { key: 'state', class: `state tone-${tone ?? 'neutral'}` },
    h('span', { class: 'state-icon' }, icon(iconName)),
    h('p', { class: 'state-title' }, title),
    text && h('p', { class: 'state-text' }, text),
    action,
  );
}

export function noMatches() {
  return emptyState({ icon: 'search', title: 'No matches', text: 'Change or clear the filter.' });
}

/** Placeholder lines. They fade in after a delay, so a fast response causes no flicker. */
export function loadingState() {
  return h(
    'div',
    { key: 'loading', class: 'skeleton', role: 'status', 'aria-label': 'Loading' },
    h('span'),
    h('span'),
    h('span'),
  );
}

/**
 * Explains a failed read: forbidden, not found, disconnected, or another error.
 * @param {{ message: string, code?: string }} error
 */
export function errorState({ code, message }) {
  const text = inlineCode(message);
  if (code === 'forbidden') return emptyState({ icon: 'lock', title: 'Access denied', text });
  if (code === 'not-found') return emptyState({ icon: 'search', title: 'Not found', text });
  if (code === 'unavailable') return emptyState({ icon: 'offline', title: 'Unavailable', text, tone: 'warning' });
  return emptyState({ icon: 'error', title: 'Loading failed', text, tone: 'error' });
}

/**
 * Renders a value, or its loading or error state. During an outage, the last value stays visible under the shell's banner.
 * @template T
 * @param {Live<T>} live
 * @param {(value: T) => Child} render
 */
export function whenLoaded({ value, error }, render) {
  if (error && (value === undefined || error.code !== 'unavailable')) return errorState(error);
  return value === undefined ? loadingState() : render(value);
}

/**
 * Renders the parts of a message between backticks as code.
 * @param {string} message
 */
export function inlineCode(message) {
  return message.split(/`([^`]+)`/).map((part, index) => (index % 2 ? h('code', null, part) : part));
}
