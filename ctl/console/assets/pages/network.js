// For each namespace, a graph from Ingresses and Gateways to pods, and its requests, certificates and NetworkPolicies.

import { watchObjects } from '../api.js';
import { findResource, pluralName } from '../lib/catalog.js';
import { h } from '../lib/dom.js';
import { countOf } from '../lib/format.js';
import { byName, worstFirst } from '../lib/health.js';
import { region, watched } from '../lib/live.js';
import { inNamespace } from '../lib/namespace.js';
import { qualifiedName } from '../lib/owners.js';
import { getQuery } from '../lib/router.js';
import { GATEWAYS, ROUTE_KINDS } from '../lib/routes.js';
import { listUrl } from '../lib/urls.js';
import { CERTIFICATES, certificateTable } from '../object/certificates.js';
import { missingNodesNotice } from '../object/requests.js';
import { card, notice, pageHeader } from '../ui/layout.js';
import { emptyState, errorState, loadingState } from '../ui/states.js';
import { truncationNote } from '../ui/table.js';
import { graph } from './network/graph.js';
import { policyTable } from './network/policies.js';
import { pollRequests, requestTable } from './network/requests.js';
import { buildTopology } from './network/topology.js';

/** @import { Item, RouteMetrics } from '../api-types.js' */
/** @import { Live } from '../lib/live.js' */
/** @import { PageContext } from '../lib/router.js' */
/** @typedef {Record<string, Live<Item[]> | undefined>} Sources By resource ID. A kind whose CRD is not installed has no source. */

/** Selecting a namespace shows any other. */
const MAX_NAMESPACES = 10;
const MAX_ROWS = 50;
const ROUTES = [...Object.keys(ROUTE_KINDS), 'tlsroutes.gateway.networking.k8s.io'];
/** The kinds for which a namespace gets a graph. Namespaces are ordered by the first of these kinds that they have. */
const SHOWN = [...ROUTES, GATEWAYS, 'services', 'networkpolicies'];
/** @type {{ resource: string, select?: string[] }[]} */
const WATCHES = [
  ...ROUTES.map((resource) => ({ resource, select: ['spec', 'status.parents'] })),
  { resource: GATEWAYS, select: ['spec.listeners.port', 'status.addresses', 'status.conditions'] },
  { resource: 'services', select: ['spec', 'status.loadBalancer'] },
  { resource: 'networkpolicies', select: ['spec'] },
  { resource: 'pods', select: ['metadata.labels'] },
  { resource: 'deployments' },
  CERTIFICATES,
];
const LISTS = [GATEWAYS, 'ingresses', 'services', 'networkpolicies'];

/** @param {PageContext} context */
export default function networkPage({ signal }) {
  const namespace = getQuery('ns');
  const installed = WATCHES.filter(({ resource }) => findResource(resource));
  const sources = Object.fromEntries(
    installed.map((query) => [query.resource, watched(watchObjects, { ...query, namespace }, signal)]),
  );
  const metrics = pollRequests(namespace, signal);
  const actions = LISTS.flatMap((id) => findResource(id) ?? []).map((resource) =>
    h('a', { class: 'button', href: listUrl(resource.resource) }, pluralName(resource)),
  );
  return h(
    'div',
    { class: 'page' },
    pageHeader({ title: 'Network', actions }),
    region([...Object.values(sources), ...metrics], signal, () => render(sources, metrics, namespace)),
  );
}

/**
 * @param {Sources} sources
 * @param {Live<RouteMetrics>[]} metrics The graph does not wait for them.
 * @param {string} selected
 */
function render(sources, metrics, selected) {
  if (Object.values(sources).some((source) => source?.loading)) return card({}, loadingState());
  const error = sources.services?.error ?? sources.pods?.error;
  if (error) return card({}, errorState(error));
  const namespaces = [
    ...new Set(SHOWN.flatMap((id) => sources[id]?.value?.map(({ namespace }) => namespace).sort() ?? [])),
  ];
  if (namespaces.length === 0) {
    const text = `There is no Service, Ingress or NetworkPolicy ${inNamespace(selected)}.`;
    return card({}, emptyState({ icon: 'network', title: 'No Services', text }));
  }
  const deployments = new Set(sources.deployments?.value?.map(qualifiedName));
  return [
    warnings(sources, metrics),
    namespaces.slice(0, MAX_NAMESPACES).map((namespace) => namespaceCard(sources, metrics, namespace, deployments)),
    namespaces.length > MAX_NAMESPACES &&
      notice(
        'info',
        `Showing ${MAX_NAMESPACES} of ${namespaces.length} namespaces. Select a namespace to see its graph.`,
      ),
  ];
}

/**
 * @param {Sources} sources
 * @param {Live<RouteMetrics>[]} metrics
 */
function warnings(sources, metrics) {
  const failed = [...ROUTES, GATEWAYS, CERTIFICATES.resource].filter((id) => sources[id]?.error);
  const kinds = failed.flatMap((id) => findResource(id) ?? []).map(pluralName);
  // The metrics of a kind need the same permission as its list, so the first warning covers a denial.
  const error = metrics.find((live) => live.error && live.error.code !== 'forbidden')?.error;
  return [
    failed.length > 0 && notice('warning', `${kinds.join(', ')} are not shown: ${sources[failed[0]]?.error?.message}`),
    error && notice('warning', `Request metrics are not current: ${error.message}`),
    missingNodesNotice([...new Set(metrics.flatMap(({ value }) => value?.missingNodes ?? []))]),
  ];
}

/**
 * @param {Sources} sources
 * @param {Live<RouteMetrics>[]} metrics
 * @param {string} namespace
 * @param {Set<string>} deployments
 */
function namespaceCard(sources, metrics, namespace, deployments) {
  const list = (/** @type {string} */ id) => sources[id]?.value?.filter((item) => item.namespace === namespace) ?? [];
  const [ingresses, gateways, services, policies, pods] = [
    'ingresses',
    GATEWAYS,
    'services',
    'networkpolicies',
    'pods',
  ].map(list);
  const routes = ROUTES.flatMap((resource) => list(resource).map((item) => ({ ...item, resource })));
  const certificates = list(CERTIFICATES.resource).sort(worstFirst);
  const requests = metrics
    .flatMap(({ value }) => value?.series ?? [])
    .filter((series) => series.namespace === namespace && series.samples.length > 0)
    .sort((a, b) => b.samples[0].rate - a.samples[0].rate);
  const note = [
    gateways.length > 0 && countOf(gateways.length, 'Gateway'),
    routes.length > ingresses.length && countOf(routes.length - ingresses.length, 'route'),
    countOf(ingresses.length, 'Ingress', 'Ingresses'),
    countOf(services.length, 'Service'),
    countOf(policies.length, 'policy', 'policies'),
  ];
  const url = (/** @type {string} */ id) => listUrl(id, { ns: namespace });
  const topology = buildTopology({ routes, gateways, services, policies, pods }, deployments);
  return card(
    { title: namespace, note: note.filter(Boolean).join(' · '), flush: true },
    graph(topology, namespace, !sources.networkpolicies?.error),
    requests.length > 0 && requestTable(requests.slice(0, MAX_ROWS)),
    requests.length > MAX_ROWS && h('p', { class: 'card-note' }, `The table shows the ${MAX_ROWS} busiest routes.`),
    certificates.length > 0 && certificateTable(certificates.slice(0, MAX_ROWS)),
    truncationNote(MAX_ROWS, certificates.length, 'certificates', url(CERTIFICATES.resource)),
    policies.length > 0 && policyTable(policies.toSorted(byName).slice(0, MAX_ROWS)),
    truncationNote(MAX_ROWS, policies.length, 'policies', url('networkpolicies')),
  );
}
