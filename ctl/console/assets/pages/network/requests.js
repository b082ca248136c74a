// The table of request rate, errors and latency for the Ingresses and routes of a namespace.

import { getRouteMetrics } from '../../api.js';
import { findKind, findResource } from '../../lib/catalog.js';
import { h } from '../../lib/dom.js';
import { polled } from '../../lib/live.js';
import { formatLatency, formatRate, formatShare, ROUTE_KINDS } from '../../lib/routes.js';
import { objectUrl } from '../../lib/urls.js';
import { status } from '../../ui/badge.js';
import { table } from '../../ui/table.js';

/** @import { RouteSample, RouteSeries } from '../../api-types.js' */

/**
 * Polls the last five minutes of each installed kind.
 * @param {string} namespace
 * @param {AbortSignal} signal
 */
export function pollRequests(namespace, signal) {
  const kinds = Object.keys(ROUTE_KINDS).flatMap((id) => findResource(id)?.kind ?? []);
  return kinds.map((kind) => polled(() => getRouteMetrics({ kind, namespace }), signal));
}

/** @param {RouteSeries[]} rows Each has one sample. */
export function requestTable(rows) {
  /**
   * @param {string} label
   * @param {keyof RouteSample} metric
   * @param {(value: number) => import('../../lib/dom.js').Child} format
   */
  const column = (label, metric, format) => ({
    label,
    className: 'number',
    cell: (/** @type {RouteSeries} */ { samples }) => format(samples[0][metric]),
  });
  return table({
    label: 'Requests',
    rows,
    key: ({ kind, name }) => `${kind}/${name}`,
    columns: [
      { label: 'Requests in the last 5 minutes', cell: chartsLink },
      column('Rate', 'rate', formatRate),
      column('4xx', 'clientErrors', formatShare),
      column('5xx', 'serverErrors', (share) => (share > 0 ? status(formatShare(share), 'error') : formatShare(share))),
      column('p50', 'p50', formatLatency),
      column('p95', 'p95', formatLatency),
      column('p99', 'p99', formatLatency),
    ],
  });
}

/** @param {RouteSeries} series */
function chartsLink({ kind, namespace, name }) {
  const resource = findKind(kind, 'gateway.networking.k8s.io/v1')?.resource ?? '';
  return [
    h('a', { href: objectUrl({ resource, namespace, name }, { tab: 'requests' }) }, name),
    h('span', { class: 'muted' }, ` ${kind}`),
  ];
}
