// Small indicators: status, labels, usage bars and ages.

import { classes, h } from '../lib/dom.js';
import { formatDuration, formatPercent } from '../lib/format.js';

/** @import { Child } from '../lib/dom.js' */

/**
 * The meaning of a colour: healthy, needs attention, failed, in progress, or inactive.
 * @typedef {'ok' | 'warning' | 'error' | 'info' | 'neutral'} Tone
 */

/** Usage above these fractions of the capacity is highlighted. */
const HIGH_USAGE = 0.75;
const CRITICAL_USAGE = 0.9;

/**
 * A tinted label.
 * @param {Child} text
 * @param {Tone} [tone]
 */
export function badge(text, tone = 'neutral') {
  return h('span', { class: `badge tone-${tone}` }, text);
}

/**
 * A marker with text. It is quieter than a badge and suits table cells. Each tone has its own shape.
 * @param {Child} text
 * @param {Tone} tone
 */
export function status(text, tone) {
  return h('span', { class: `status tone-${tone}` }, text);
}

/**
 * Labels or selectors as `key=value` chips.
 * @param {Record<string, string> | undefined} labels
 */
export function labelChips(labels) {
  const chips = Object.entries(labels ?? {}).map(([key, value]) =>
    h('span', { class: 'chip' }, h('span', { class: 'muted' }, `${key}=`), value),
  );
  return chips.length > 0 && h('span', { class: 'chips' }, chips);
}

/**
 * @param {number} fraction
 * @returns {Tone}
 */
export function usageTone(fraction) {
  return fraction >= CRITICAL_USAGE ? 'error' : fraction >= HIGH_USAGE ? 'warning' : 'info';
}

/**
 * A usage bar followed by `text`.
 * @param {number} fraction
 * @param {string} label The accessible name.
 * @param {Child} [text]
 */
export function meter(fraction, label, text = formatPercent(fraction)) {
  const percent = Math.round(Math.min(fraction || 0, 1) * 100);
  return h(
    'span',
    { class: 'meter' },
    h(
      'span',
      {
        class: `meter-track tone-${usageTone(fraction)}`,
        role: 'meter',
        'aria-label': label,
        'aria-valuenow': percent,
      },
      h('span', { style: { width: `${percent}%` } }),
    ),
    h('span', { class: 'meter-text' }, text),
  );
}

/**
 * A bar of consecutive parts. The first part is the progress.
 * @param {string} label The accessible name.
 * @param {{ value: number, tone: Tone, pending?: boolean }[]} parts A pending part is hatched.
 * @param {number} total
 */
export function progressBar(label, parts, total) {
  const scale = Math.max(
    total,
    parts.reduce((sum, { value }) => sum + value, 0),
    1,
  );
  return h(
    'span',
    {
      class: 'progress',
      role: 'progressbar',
      'aria-label': label,
      'aria-valuenow': parts[0].value,
      'aria-valuemax': scale,
    },
    parts.map(({ value, tone, pending }) =>
      h('span', {
        class: classes(`tone-${tone}`, pending && 'pending'),
        style: { width: `${(value / scale) * 100}%`, 'min-width': value > 0 ? '3px' : 0 },
      }),
    ),
  );
}

/**
 * The time since `timestamp`. {@link refreshAges} keeps it current.
 * @param {string | number | undefined} timestamp RFC 3339, or milliseconds since 1970.
 */
export function age(timestamp) {
  if (!timestamp) return h('span', { class: 'muted' }, '–');
  const time = new Date(timestamp);
  return h('time', { class: 'age', datetime: time.toJSON(), title: time.toJSON() }, formatAge(time));
}

/**
 * The time until `timestamp`. {@link refreshAges} keeps it current.
 * @param {string} timestamp RFC 3339.
 */
export function timeLeft(timestamp) {
  const time = new Date(timestamp);
  return h('time', { class: 'age left', datetime: time.toJSON(), title: time.toJSON() }, formatTimeLeft(time));
}

/** Updates every age and remaining time on the page. */
export function refreshAges() {
  for (const element of document.querySelectorAll('time.age')) {
    const format = element.classList.contains('left') ? formatTimeLeft : formatAge;
    const text = format(new Date(element.getAttribute('datetime') ?? ''));
    if (element.firstChild && element.firstChild.nodeValue !== text) element.firstChild.nodeValue = text;
  }
}

/** @param {Date} time */
function formatAge(time) {
  return formatDuration((Date.now() - time.getTime()) / 1000);
}

/** @param {Date} time */
function formatTimeLeft(time) {
  return formatDuration((time.getTime() - Date.now()) / 1000);
}
