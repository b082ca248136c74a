// The row of totals at the top of the overview.

import { h } from '../../lib/dom.js';
import { formatCount, formatPercent } from '../../lib/format.js';
import { HEALTH } from '../../lib/health.js';
import { bind } from '../../lib/live.js';
import { listUrl } from '../../lib/urls.js';
import { progressBar, usageTone } from '../../ui/badge.js';
import { allocatable, MEASURES } from '../nodes/capacity.js';

/** @import { Health, Item } from '../../api-types.js' */
/** @import { Child } from '../../lib/dom.js' */
/** @import { Live } from '../../lib/live.js' */
/** @import { Cluster } from '../overview.js' */

/** @type {Health[]} */
const BAR_ORDER = ['ok', 'terminating', 'waiting', 'error'];

/**
 * @param {Cluster} cluster
 * @param {AbortSignal} signal
 */
export function totals(cluster, signal) {
  const {
    nodes,
    pods,
    nodeUsage,
    workloads: { Deployment, StatefulSet, DaemonSet },
  } = cluster;
  return bind(
    h('div', { class: 'card totals' }),
    [nodes, pods, nodeUsage, Deployment, StatefulSet, DaemonSet],
    signal,
    () => [
      healthTotal('Nodes', 'nodes', [nodes]),
      healthTotal('Workloads', 'workloads', [Deployment, StatefulSet, DaemonSet]),
      healthTotal('Pods', 'pods', [pods]),
      usageTotal(cluster, 'cpu'),
      usageTotal(cluster, 'memory'),
    ],
  );
}

/**
 * @param {string} label
 * @param {string} page
 * @param {Live<Item[]>[]} sources
 */
function healthTotal(label, page, sources) {
  if (sources.some(({ value }) => !value)) return unknownTotal(label, page, sources);
  const items = sources.flatMap(({ value = [] }) => value).filter(({ health }) => health !== 'done');
  const parts = BAR_ORDER.map((state) => ({
    value: items.filter(({ health }) => health === state).length,
    tone: HEALTH[state].tone,
  }));
  return total(
    label,
    page,
    formatCount(parts[0].value),
    `of ${formatCount(items.length)} ready`,
    progressBar(label, parts, items.length),
  );
}

/**
 * @param {Cluster} cluster
 * @param {keyof typeof MEASURES} measure
 */
function usageTotal({ nodes, nodeUsage }, measure) {
  const { label, format, unit } = MEASURES[measure];
  if (!nodes.value || !nodeUsage.value?.length) return unknownTotal(label, 'nodes', [nodes, nodeUsage]);
  const used = nodeUsage.value.reduce((sum, usage) => sum + usage[measure], 0);
  const capacity = nodes.value.reduce((sum, node) => sum + allocatable(node, measure), 0);
  const fraction = capacity && used / capacity;
  return total(
    label,
    'nodes',
    formatPercent(fraction),
    `of ${format(capacity)}${unit}`,
    progressBar(label, [{ value: Math.round(fraction * 100), tone: usageTone(fraction) }], 100),
  );
}

/**
 * @param {string} label
 * @param {string} page
 * @param {Live<any>[]} sources
 */
function unknownTotal(label, page, sources) {
  const code = sources.find(({ error }) => error)?.error?.code;
  return total(
    label,
    page,
    '–',
    code && (code === 'forbidden' ? 'no access' : 'unavailable'),
    h('span', { class: 'progress' }),
  );
}

/**
 * @param {string} label
 * @param {string} page
 * @param {string} value
 * @param {Child} detail
 * @param {Child} bar
 */
function total(label, page, value, detail, bar) {
  return h(
    'a',
    { href: listUrl(page) },
    h('span', { class: 'total-label' }, label),
    h('span', { class: 'muted' }, h('strong', null, value), ' ', detail),
    bar,
  );
}
