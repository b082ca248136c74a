// The Requests tab of an Ingress or a Gateway route: charts of the last hour, which the nodes keep in memory.

import { getRouteMetrics } from '../api.js';
import { h } from '../lib/dom.js';
import { Live, polled, region } from '../lib/live.js';
import { formatLatency, formatRate, formatShare } from '../lib/routes.js';
import { lineChart, timelineOf } from '../pod/chart.js';
import { card, notice, stack } from '../ui/layout.js';
import { emptyState, whenLoaded } from '../ui/states.js';

/** @import { RouteSample, RouteSeries, Series } from '../api-types.js' */
/** @import { Chart } from '../pod/chart.js' */
/** @import { Subject } from './page.js' */

/** The charts have five colours, and the total needs one. */
const MAX_SERVICES = 4;

/**
 * @param {Subject} subject
 * @param {AbortSignal} signal
 */
export function requestsTab({ ref: { namespace, name }, resource: { kind } }, signal) {
  const metrics = polled(() => getRouteMetrics({ kind, namespace, name }), signal);
  const pointer = new Live(/** @type {number | null} */ (null));
  return stack(
    region([metrics, pointer], signal, () => {
      const { series = [], interval = 0, missingNodes = [] } = metrics.value ?? {};
      const total = series.find(({ service }) => !service);
      if (!total?.samples.length) {
        const text = `No request has matched this ${kind} in the last hour.`;
        const empty = whenLoaded(metrics, () => emptyState({ icon: 'chart', title: 'No requests', text }));
        return [missingNodesNotice(missingNodes), card({}, empty)];
      }
      const times = total.samples.map(({ time }) => time);
      // An interval without requests has no sample, so the axis continues to the last complete interval.
      const latest = (Math.floor(Date.now() / 1000 / interval) - 1) * interval;
      const timeline = timelineOf([...times, Math.min(latest, times[0] + 3600)], interval, pointer);
      const services = series.filter(({ service }) => service);
      const cards = listCharts(total, services).map((chart) =>
        card({ title: chart.title, note: chart.note }, lineChart(chart, timeline)),
      );
      return [missingNodesNotice(missingNodes), h('div', { class: 'charts' }, cards)];
    }),
  );
}

/** @param {string[]} nodes */
export function missingNodesNotice(nodes) {
  return nodes.length > 0 && notice('warning', `The request metrics lack the nodes ${nodes.join(', ')}.`);
}

/**
 * @param {RouteSeries} total
 * @param {RouteSeries[]} services
 * @returns {(Chart & { note: string })[]}
 */
function listCharts(total, services) {
  const line = (/** @type {string} */ label, /** @type {keyof RouteSample} */ metric, { samples } = total) => ({
    label,
    points: /** @type {Series} */ (samples.map((sample) => [sample.time, sample[metric]])),
  });
  const volume = (/** @type {RouteSeries} */ { samples }) => samples.reduce((sum, { rate }) => sum + rate, 0);
  const busiest = services.length > 1 ? services.toSorted((a, b) => volume(b) - volume(a)).slice(0, MAX_SERVICES) : [];
  const byService = (/** @type {keyof RouteSample} */ metric) => [
    line('Total', metric),
    ...busiest.map((series) => line(series.service.replace(`${total.namespace}/`, ''), metric, series)),
  ];
  const shares = { format: formatShare, unit: 0.0025, base: /** @type {const} */ (10) };
  const percentiles = /** @type {const} */ (['p50', 'p95', 'p99']).map((metric) => line(metric, metric));
  return [
    { title: 'Request rate', note: 'all nodes', lines: byService('rate'), format: formatRate, unit: 0.01, base: 10 },
    { title: 'Latency', note: 'whole response', lines: percentiles, format: formatLatency, unit: 0.0001, base: 10 },
    { title: 'Server errors', note: 'status 5xx', lines: byService('serverErrors'), ...shares },
    { title: 'Client errors', note: 'status 4xx', lines: byService('clientErrors'), ...shares },
  ];
}
