// The state of automatic certificates, on the Network page and on the page of an Ingress or a Gateway.

import { watchObjects } from '../api.js';
import { h } from '../lib/dom.js';
import { formatDuration } from '../lib/format.js';
import { byName } from '../lib/health.js';
import { region, watched } from '../lib/live.js';
import { objectLink } from '../lib/urls.js';
import { status } from '../ui/badge.js';
import { card } from '../ui/layout.js';
import { inlineCode } from '../ui/states.js';
import { table } from '../ui/table.js';

/** @import { Item } from '../api-types.js' */
/** @import { Tone } from '../ui/badge.js' */
/** @import { Subject } from './page.js' */

export const CERTIFICATES = { resource: 'acmecertificates', select: ['spec', 'status'] };

/** @type {Record<string, Tone | undefined>} */
const PHASE_TONES = { Ready: 'ok', Renewing: 'info', Ordering: 'info', Backoff: 'error', Refused: 'error' };

/**
 * The certificates that an object requests. The section is absent if there are none, or the user may not list them.
 * @param {Subject} subject
 * @param {AbortSignal} signal
 */
export function certificatesCard({ ref: { namespace, name }, resource: { kind } }, signal) {
  const all = watched(watchObjects, { ...CERTIFICATES, namespace }, signal);
  return region([all], signal, () => {
    const own = (all.value ?? []).filter(({ object }) => object.spec?.requestedBy?.includes(`${kind}/${name}`));
    return own.length > 0 && card({ title: 'Certificates', flush: true }, certificateTable(own.sort(byName)));
  });
}

/** @param {Item[]} rows */
export function certificateTable(rows) {
  return table({
    label: 'Certificates',
    rows,
    key: (row) => row.name,
    columns: [
      { label: 'Certificate', cell: (row) => objectLink({ resource: CERTIFICATES.resource, ...row }) },
      { label: 'Hosts', className: 'wrap', cell: ({ object }) => object.spec?.dnsNames?.join(', ') },
      { label: 'State', className: 'wrap', cell: state },
      { label: 'Expires', className: 'number', cell: ({ object }) => relativeTime(object.status?.notAfter) },
      {
        label: 'Next order',
        className: 'number',
        cell: ({ object }) => relativeTime(object.status?.retryTime ?? object.status?.renewalTime),
      },
    ],
  });
}

/** @param {Item} certificate */
function state({ object }) {
  const { phase = 'Pending', message } = object.status ?? {};
  return [
    status(phase, PHASE_TONES[phase] ?? 'warning'),
    phase !== 'Ready' && message && h('span', { class: 'subtitle' }, inlineCode(message)),
  ];
}

/** @param {string | undefined} timestamp */
function relativeTime(timestamp) {
  if (!timestamp) return h('span', { class: 'muted' }, '–');
  const seconds = (Date.parse(timestamp) - Date.now()) / 1000;
  const text = seconds > 0 ? `in ${formatDuration(seconds)}` : `${formatDuration(-seconds)} ago`;
  return h('time', { datetime: timestamp, title: timestamp }, text);
}
