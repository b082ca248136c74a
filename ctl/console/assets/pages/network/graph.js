// Draws a topology in four columns: Ingresses, Services, policies and pods. The boxes are HTML links in a grid, over one SVG of edges.

import { findKind } from '../../lib/catalog.js';
import { classes, h, svg } from '../../lib/dom.js';
import { countOf } from '../../lib/format.js';
import { objectLink } from '../../lib/urls.js';
import { icon } from '../../ui/icons.js';
import { describeRules } from './policies.js';

/** @import { Item, KubeObject } from '../../api-types.js' */
/** @import { Child } from '../../lib/dom.js' */
/** @import { Tone } from '../../ui/badge.js' */
/** @import { IconName } from '../../ui/icons.js' */
/** @import { PodGroup, ServiceNode, Topology } from './topology.js' */
/** @typedef {{ icon: IconName, title: Child, detail: string, tone?: Tone, className?: string }} Box */

const HEADINGS = ['Ingress', 'Service', 'NetworkPolicy', 'Pods'];
/** The widths of a column and of the gap after it, in percent. They equal the grid template in network.css. */
const COLUMN = 20.5;
const GAP = 6;
/** More rows than this are not readable as a graph. */
const MAX_ROWS = 60;

/**
 * @param {Topology} topology
 * @param {string} namespace
 * @param {boolean} policiesKnown
 */
export function graph(topology, namespace, policiesKnown) {
  const { rowOf, rows, truncated } = assignRows(topology);
  /** @type {Node[]} */
  const boxes = [];
  /** @type {Node[]} */
  const edges = [];
  const add = (
    /** @type {object} */ node,
    /** @type {number} */ column,
    /** @type {Box} */ content,
    /** @type {object[]} */ targets,
  ) => {
    const row = rowOf.get(node);
    if (row === undefined) return;
    boxes.push(box(content, column, row));
    for (const target of targets.flatMap((next) => rowOf.get(next) ?? [])) edges.push(edge(column, row, target));
  };
  for (const node of topology.ingresses) add(node, 0, ingressBox(node.ingress), node.services);
  for (const node of topology.services) add(node, 1, serviceBox(node, namespace), node.groups);
  for (const group of topology.groups) {
    add(group, 2, policyBox(group.policies, policiesKnown), [group]);
    add(group, 3, podBox(group, namespace), []);
  }
  return [
    h(
      'div',
      { class: 'graph-scroll' },
      h(
        'div',
        { class: 'graph-headings', 'aria-hidden': 'true' },
        HEADINGS.map((heading) => h('span', null, heading)),
      ),
      h(
        'div',
        { class: 'graph', style: { '--rows': rows } },
        svg('svg', { viewBox: `0 0 100 ${rows}`, preserveAspectRatio: 'none', 'aria-hidden': 'true' }, edges),
        boxes,
      ),
    ),
    truncated && h('p', { class: 'card-note' }, `The graph shows its first ${MAX_ROWS} rows.`),
  ];
}

/**
 * Puts each Service in the row of its first new pod group, and each Ingress in the row of its first Service if that row is free.
 * @param {Topology} topology
 */
function assignRows({ ingresses, services, groups }) {
  /** @type {Map<object, number>} */
  const rowOf = new Map();
  let rows = 0;
  for (const service of services) {
    const first = rows;
    rowOf.set(service, first);
    for (const group of service.groups) if (!rowOf.has(group)) rowOf.set(group, rows++);
    rows = Math.max(rows, first + 1);
  }
  for (const group of groups) if (!rowOf.has(group)) rowOf.set(group, rows++);
  let free = 0;
  for (const ingress of ingresses) {
    const row = Math.max(free, rowOf.get(ingress.services[0]) ?? 0);
    rowOf.set(ingress, row);
    free = row + 1;
  }
  rows = Math.max(rows, free);
  return {
    rowOf: new Map([...rowOf].filter(([, row]) => row < MAX_ROWS)),
    rows: Math.min(rows, MAX_ROWS),
    truncated: rows > MAX_ROWS,
  };
}

/**
 * @param {Box} content
 * @param {number} column
 * @param {number} row
 */
function box({ icon: iconName, title, detail, tone = 'neutral', className }, column, row) {
  return h(
    'div',
    {
      key: `${column} ${row}`,
      class: classes('graph-box', `tone-${tone}`, className),
      role: 'group',
      'aria-label': HEADINGS[column],
      style: { 'grid-area': `${row + 1} / ${column + 1}` },
    },
    icon(iconName),
    h('span', { class: 'graph-title' }, title),
    h('span', { class: 'subtitle', title: detail }, detail),
  );
}

/**
 * @param {number} column
 * @param {number} fromRow
 * @param {number} toRow
 */
function edge(column, fromRow, toRow) {
  const x = column * (COLUMN + GAP) + COLUMN;
  const [from, to, middle] = [fromRow + 0.5, toRow + 0.5, x + GAP / 2];
  return svg('path', { d: `M${x} ${from}C${middle} ${from} ${middle} ${to} ${x + GAP} ${to}` });
}

/**
 * @param {Item} ingress
 * @returns {Box}
 */
function ingressBox(ingress) {
  /** @type {KubeObject[]} */
  const rules = ingress.object.spec?.rules ?? [];
  const hosts = [...new Set(rules.map(({ host }) => host ?? 'any host'))].join(', ') || 'any host';
  return { icon: 'globe', title: objectLink({ resource: 'ingresses', ...ingress }), detail: hosts, tone: 'info' };
}

/**
 * @param {ServiceNode} node
 * @param {string} namespace
 * @returns {Box}
 */
function serviceBox({ name, service, groups }, namespace) {
  if (!service)
    return { icon: 'error', title: name, detail: 'The Service does not exist', tone: 'error', className: 'broken' };
  const { type = 'ClusterIP', clusterIP, externalName, selector, ports = [] } = service.object.spec ?? {};
  const title = objectLink({ resource: 'services', namespace, name });
  if (selector && !externalName && groups.length === 0) {
    return { icon: 'warning', title, detail: 'No pod matches its selector', tone: 'warning', className: 'broken' };
  }
  const target = externalName ?? ports.map((/** @type {KubeObject} */ { port }) => port).join(', ');
  return {
    icon: 'service',
    title,
    detail: [clusterIP === 'None' ? 'Headless' : type, target].filter(Boolean).join(' · '),
    tone: 'info',
  };
}

/**
 * @param {Item[]} policies
 * @param {boolean} known
 * @returns {Box}
 */
function policyBox(policies, known) {
  if (!known) return { icon: 'lock', title: 'Unknown', detail: 'Policies cannot be listed', className: 'open' };
  if (policies.length === 0)
    return { icon: 'arrow', title: 'No policy', detail: 'Accepts all traffic', className: 'open' };
  // Policies are additive: traffic is allowed if any of them allows it.
  const allowed = policies
    .filter(({ object }) => object.spec?.ingress?.length)
    .flatMap((policy) => describeRules(policy, 'Ingress'));
  const title = policies.map((policy, index) => [
    index > 0 && ', ',
    objectLink({ resource: 'networkpolicies', ...policy }),
  ]);
  return {
    icon: 'shield',
    title,
    detail: allowed.length > 0 ? `From ${allowed.join('; ')}` : 'Accepts no traffic',
    className: 'policy',
  };
}

/**
 * @param {PodGroup} group
 * @param {string} namespace
 * @returns {Box}
 */
function podBox({ workload, pods }, namespace) {
  const [kind, name] = workload.split('/');
  const resource = findKind(kind)?.resource;
  const ready = pods.filter(({ health }) => health === 'ok').length;
  return {
    icon: 'pod',
    title: resource ? objectLink({ resource, namespace, name }) : name,
    detail: `${ready} of ${countOf(pods.length, 'pod')} ready`,
    tone: ready === pods.length ? 'ok' : ready > 0 ? 'warning' : 'error',
    className: ready === 0 ? 'broken' : undefined,
  };
}
