// The state of a node and its usage against its allocatable resources.

import { h } from '../../lib/dom.js';
import { formatBytes, formatCores, parseQuantity } from '../../lib/format.js';
import { HEALTH } from '../../lib/health.js';
import { meter, status } from '../../ui/badge.js';

/** @import { Item, Usage } from '../../api-types.js' */

export const MEASURES = {
  cpu: { label: 'CPU', format: formatCores, unit: ' cores' },
  memory: { label: 'Memory', format: formatBytes, unit: '' },
};

/**
 * @param {Item} node
 * @param {keyof typeof MEASURES} measure
 */
export function allocatable({ object }, measure) {
  return parseQuantity(object.status?.allocatable?.[measure]);
}

/**
 * @param {Item} node
 * @param {Usage[] | undefined} usage Of all nodes.
 * @param {keyof typeof MEASURES} measure
 */
export function usageMeter(node, usage, measure) {
  const used = usage?.find(({ name }) => name === node.name)?.[measure];
  if (used === undefined) return h('span', { class: 'muted' }, '–');
  const { label, format, unit } = MEASURES[measure];
  const total = allocatable(node, measure);
  return meter(total && used / total, `${label} of ${node.name}`, `${format(used)} of ${format(total)}${unit}`);
}

/** @param {Item} node */
export function nodeStatus(node) {
  const cordoned = node.object.spec?.unschedulable;
  const text = node.status.replace(',SchedulingDisabled', ', cordoned');
  return status(text, cordoned && node.health === 'ok' ? 'warning' : HEALTH[node.health].tone);
}
