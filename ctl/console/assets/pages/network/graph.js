// Draws a topology in columns: Gateways if there are any, routes, Services, policies and pods. The boxes are HTML links in a grid, over
// one SVG of edges.

import { findKind } from '../../lib/catalog.js';
import { classes, h, svg } from '../../lib/dom.js';
import { countOf } from '../../lib/format.js';
import { GATEWAYS } from '../../lib/routes.js';
import { objectLink } from '../../lib/urls.js';
import { icon } from '../../ui/icons.js';
import { describeRules } from './policies.js';
import { listOf } from './topology.js';

/** @import { Item, KubeObject } from '../../api-types.js' */
/** @import { Child } from '../../lib/dom.js' */
/** @import { Tone } from '../../ui/badge.js' */
/** @import { IconName } from '../../ui/icons.js' */
/** @import { GatewayNode, PodGroup, Route, ServiceNode, Topology } from './topology.js' */
/** @typedef {{ icon: IconName, title: Child, detail: string, tone?: Tone, className?: string }} Box */

/** The widths of a column and of the gap after it, in proportion. */
const COLUMN = 20;
const GAP = 4;
/** More rows than this are not readable as a graph. */
const MAX_ROWS = 60;

/**
 * @param {Topology} topology
 * @param {string} namespace
 * @param {boolean} policiesKnown
 */
export function graph(topology, namespace, policiesKnown) {
  const { rowOf, rows, truncated } = assignRows(topology);
  const hasRoutes = topology.routes.some(({ route }) => route.resource !== 'ingresses');
  const leading = topology.gateways.length > 0 ? ['Gateway'] : [];
  const headings = [...leading, hasRoutes ? 'Ingress or route' : 'Ingress', 'Service', 'NetworkPolicy', 'Pods'];
  const width = headings.length * (COLUMN + GAP) - GAP;
  const grid = { '--columns': headings.length, '--column-gap': `${(100 * GAP) / width}%` };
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
    boxes.push(box(content, headings[column], column, row));
    for (const target of targets.flatMap((next) => rowOf.get(next) ?? [])) edges.push(edge(column, row, target));
  };
  const first = leading.length;
  for (const node of topology.gateways) add(node, 0, gatewayBox(node, namespace), node.routes);
  for (const node of topology.routes) add(node, first, routeBox(node.route), node.services);
  for (const node of topology.services) add(node, first + 1, serviceBox(node, namespace), node.groups);
  for (const group of topology.groups) {
    add(group, first + 2, policyBox(group.policies, policiesKnown), [group]);
    add(group, first + 3, podBox(group, namespace), []);
  }
  return [
    h(
      'div',
      { class: 'graph-scroll', style: grid },
      h(
        'div',
        { class: 'graph-headings', 'aria-hidden': 'true' },
        headings.map((heading) => h('span', null, heading)),
      ),
      h(
        'div',
        { class: 'graph', style: { '--rows': rows } },
        svg('svg', { viewBox: `0 0 ${width} ${rows}`, preserveAspectRatio: 'none', 'aria-hidden': 'true' }, edges),
        boxes,
      ),
    ),
    truncated && h('p', { class: 'card-note' }, `The graph shows its first ${MAX_ROWS} rows.`),
  ];
}

/**
 * Puts each Service in the row of its first new pod group, and each route and Gateway in the row of its first target if that is free.
 * @param {Topology} topology
 */
function assignRows({ gateways, routes, services, groups }) {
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
  const alignColumn = (/** @type {[object, object][]} */ nodes) => {
    let free = 0;
    for (const [node, target] of nodes) {
      const row = Math.max(free, rowOf.get(target) ?? 0);
      rowOf.set(node, row);
      free = row + 1;
    }
    rows = Math.max(rows, free);
  };
  alignColumn(routes.map((node) => [node, node.services[0]]));
  alignColumn(gateways.map((node) => [node, node.routes[0]]));
  return {
    rowOf: new Map([...rowOf].filter(([, row]) => row < MAX_ROWS)),
    rows: Math.min(rows, MAX_ROWS),
    truncated: rows > MAX_ROWS,
  };
}

/**
 * @param {Box} content
 * @param {string} heading
 * @param {number} column
 * @param {number} row
 */
function box({ icon: iconName, title, detail, tone = 'neutral', className }, heading, column, row) {
  return h(
    'div',
    {
      key: `${column} ${row}`,
      class: classes('graph-box', `tone-${tone}`, className),
      role: 'group',
      'aria-label': heading,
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
 * @param {GatewayNode} node
 * @param {string} namespace
 * @returns {Box}
 */
function gatewayBox(node, namespace) {
  if (!node.gateway) return absentBox({ resource: GATEWAYS, ...node }, 'Gateway', namespace);
  const { spec, status } = node.gateway.object;
  const title = objectLink({ resource: GATEWAYS, ...node });
  const addresses = listOf(status?.addresses).map(({ value }) => value);
  const ports = new Set(listOf(spec?.listeners).map(({ port }) => port));
  const detail = `${addresses.join(', ') || 'No address'} · ${[...ports].join(', ')}`;
  return problemBox(title, listOf(status?.conditions)) ?? { icon: 'network', title, detail, tone: 'info' };
}

/**
 * @param {Route} route
 * @returns {Box}
 */
function routeBox(route) {
  const { spec, status } = route.object;
  const title = objectLink(route);
  const hosts =
    route.resource === 'ingresses'
      ? listOf(spec?.rules).map(({ host }) => host ?? 'any host')
      : listOf(spec?.hostnames);
  const conditions = listOf(status?.parents).flatMap((parent) => listOf(parent.conditions));
  const detail = [...new Set(hosts)].join(', ') || 'any host';
  return problemBox(title, conditions) ?? { icon: 'globe', title, detail, tone: 'info' };
}

/**
 * Shows the first false condition of the Gateway API that keeps an object from working.
 * @param {Child} title
 * @param {KubeObject[]} conditions
 * @returns {Box | undefined}
 */
function problemBox(title, conditions) {
  const failed = conditions.find(
    ({ type, status }) => status === 'False' && ['Accepted', 'Programmed', 'ResolvedRefs'].includes(type),
  );
  return (
    failed && {
      icon: 'warning',
      title,
      detail: `${failed.reason}: ${failed.message}`,
      tone: 'warning',
      className: 'broken',
    }
  );
}

/**
 * Shows a referenced object that is missing or in another namespace.
 * @param {{ resource: string, namespace: string, name: string }} ref
 * @param {string} kind
 * @param {string} namespace
 * @returns {Box}
 */
function absentBox(ref, kind, namespace) {
  if (ref.namespace !== namespace)
    return { icon: 'folder', title: objectLink(ref), detail: `In namespace ${ref.namespace}`, className: 'open' };
  return { icon: 'error', title: ref.name, detail: `The ${kind} does not exist`, tone: 'error', className: 'broken' };
}

/**
 * @param {ServiceNode} node
 * @param {string} namespace
 * @returns {Box}
 */
function serviceBox(node, namespace) {
  const { service, groups } = node;
  if (!service) return absentBox({ resource: 'services', ...node }, 'Service', namespace);
  const { type = 'ClusterIP', clusterIP, externalName, selector, ports = [] } = service.object.spec ?? {};
  const title = objectLink({ resource: 'services', ...node });
  if (selector && !externalName && groups.length === 0) {
    return { icon: 'warning', title, detail: 'No pod matches its selector', tone: 'warning', className: 'broken' };
  }
  const target = externalName ?? ports.map((/** @type {KubeObject} */ { port }) => port).join(', ');
  if (type === 'LoadBalancer') {
    const addresses = listOf(service.object.status?.loadBalancer?.ingress).map(({ ip, hostname }) => ip ?? hostname);
    if (addresses.length === 0) return { icon: 'clock', title, detail: 'LoadBalancer · pending', tone: 'warning' };
    return { icon: 'globe', title, detail: `${addresses.join(', ')} · ${target}`, tone: 'info' };
  }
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
