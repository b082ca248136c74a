// The Usage tab: charts of the last hour, which the pod's node keeps in memory.

import { getUsageHistory } from '../api.js';
import { h } from '../lib/dom.js';
import { formatBytes, formatCores, formatPercent, parseQuantity } from '../lib/format.js';
import { Live, polled, region } from '../lib/live.js';
import { objectLink } from '../lib/urls.js';
import { meter } from '../ui/badge.js';
import { card, stack } from '../ui/layout.js';
import { emptyState, whenLoaded } from '../ui/states.js';
import { table } from '../ui/table.js';
import { lineChart, timelineOf } from './chart.js';
import { listContainers } from './containers.js';

/** @import { Item, UsageHistory } from '../api-types.js' */
/** @import { Subject } from '../object/page.js' */
/** @import { Chart } from './chart.js' */

/**
 * @param {Subject} subject
 * @param {AbortSignal} signal
 */
export function usageTab(subject, signal) {
  const history = polled(() => getUsageHistory(subject.ref), signal);
  const pointer = new Live(/** @type {number | null} */ (null));
  return stack(
    region([history, pointer, subject.changes], signal, () => {
      if (!subject.item.node)
        return card({}, emptyState({ icon: 'clock', title: 'Not scheduled', text: 'The pod has no node yet.' }));
      const usage = history.value;
      const times = usage?.containers.flatMap(({ cpu }) => cpu.map(([time]) => time)) ?? [];
      if (!usage || times.length === 0) {
        const text = 'The first measurement appears within half a minute after a container starts.';
        return card(
          {},
          whenLoaded(history, () => emptyState({ icon: 'chart', title: 'No measurements yet', text })),
        );
      }
      // The axis uses only the node's clock.
      const timeline = timelineOf(times, usage.interval, pointer);
      const cards = listCharts(usage, subject.item).map((chart) =>
        card({ title: chart.title, note: chart.note }, lineChart(chart, timeline)),
      );
      return [h('div', { class: 'charts' }, cards), volumesCard(usage, subject.item.namespace)];
    }),
  );
}

/**
 * @param {UsageHistory} usage
 * @param {Item} pod
 * @returns {(Chart & { note: string })[]}
 */
function listCharts({ containers, received, sent }, pod) {
  const specs = listContainers(pod.object);
  /** @param {'cpu' | 'throttled' | 'memory'} metric */
  const lines = (metric) =>
    containers.map((container) => {
      const limit = specs.find(({ name }) => name === container.name)?.spec.resources?.limits?.[metric];
      return { label: container.name, points: container[metric], limit: limit && parseQuantity(limit) };
    });
  const traffic = [
    { label: 'Received', points: received },
    { label: 'Sent', points: sent },
  ];
  /** @type {(Chart & { note: string })[]} */
  const charts = [
    { title: 'CPU', note: 'cores', lines: lines('cpu'), format: formatCores, unit: 0.001, base: 10 },
    {
      title: 'CPU throttling',
      note: 'periods at the CPU limit',
      lines: lines('throttled'),
      format: formatPercent,
      unit: 0.01,
      base: 10,
    },
    { title: 'Memory', note: 'working set', lines: lines('memory'), format: formatBytes, unit: 1024, base: 2 },
    {
      title: 'Network',
      note: 'whole pod',
      lines: traffic,
      format: (bytes) => `${formatBytes(bytes)}/s`,
      unit: 256,
      base: 2,
    },
  ];
  // A pod in the node's network namespace has no traffic of its own.
  return charts.filter((chart) => chart.lines.some(({ points }) => points.length > 0));
}

/**
 * @param {UsageHistory} usage
 * @param {string} namespace
 */
function volumesCard({ volumes }, namespace) {
  /** @param {UsageHistory['volumes'][number]} volume */
  const usage = ({ name, used, capacity }) =>
    meter(used / capacity, name, `${formatBytes(used)} of ${formatBytes(capacity)}`);
  /** @param {string} name */
  const claimLink = (name) => objectLink({ resource: 'persistentvolumeclaims', namespace, name });
  return (
    volumes.length > 0 &&
    card(
      { title: 'Volumes', flush: true },
      table({
        label: 'Volume usage',
        rows: volumes,
        columns: [
          { label: 'Name', cell: (row) => row.name },
          { label: 'Source', cell: (row) => (row.claim ? claimLink(row.claim) : 'emptyDir') },
          { label: 'Used', cell: usage },
        ],
      }),
    )
  );
}
