// For each namespace, a graph from Ingress to Service to pods, and its NetworkPolicies.

import { watchObjects } from '../api.js';
import { h } from '../lib/dom.js';
import { countOf } from '../lib/format.js';
import { byName } from '../lib/health.js';
import { region, watched } from '../lib/live.js';
import { inNamespace } from '../lib/namespace.js';
import { qualifiedName } from '../lib/owners.js';
import { getQuery } from '../lib/router.js';
import { listUrl } from '../lib/urls.js';
import { card, notice, pageHeader } from '../ui/layout.js';
import { emptyState, errorState, loadingState } from '../ui/states.js';
import { truncationNote } from '../ui/table.js';
import { graph } from './network/graph.js';
import { policyTable } from './network/policies.js';
import { buildTopology } from './network/topology.js';

/** @import { Item } from '../api-types.js' */
/** @import { Live } from '../lib/live.js' */
/** @import { PageContext } from '../lib/router.js' */
/** @typedef {Record<'ingresses' | 'services' | 'policies' | 'pods' | 'deployments', Live<Item[]>>} Sources */

/** Selecting a namespace shows any other. */
const MAX_NAMESPACES = 10;
const MAX_POLICIES = 50;
const LISTS = { ingresses: 'Ingresses', services: 'Services', networkpolicies: 'NetworkPolicies' };

/** @param {PageContext} context */
export default function networkPage({ signal }) {
  const namespace = getQuery('ns');
  const watch = (/** @type {string} */ resource, /** @type {string[] | undefined} */ select) =>
    watched(watchObjects, { resource, namespace, select }, signal);
  const sources = {
    ingresses: watch('ingresses', ['spec']),
    services: watch('services', ['spec']),
    policies: watch('networkpolicies', ['spec']),
    pods: watch('pods', ['metadata.labels']),
    deployments: watch('deployments', undefined),
  };
  const actions = Object.entries(LISTS).map(([resource, label]) =>
    h('a', { class: 'button', href: listUrl(resource) }, label),
  );
  return h(
    'div',
    { class: 'page' },
    pageHeader({ title: 'Network', actions }),
    region(Object.values(sources), signal, () => render(sources, namespace)),
  );
}

/**
 * @param {Sources} sources
 * @param {string} selected
 */
function render(sources, selected) {
  const { ingresses, services, policies, pods } = sources;
  if (Object.values(sources).some(({ loading }) => loading)) return card({}, loadingState());
  const error = services.error ?? pods.error;
  if (error) return card({}, errorState(error));
  // Namespaces with an Ingress come first.
  const namespaces = [
    ...new Set(
      [ingresses, services, policies].flatMap(({ value = [] }) => value.map(({ namespace }) => namespace).sort()),
    ),
  ];
  if (namespaces.length === 0) {
    const text = `There is no Service, Ingress or NetworkPolicy ${inNamespace(selected)}.`;
    return card({}, emptyState({ icon: 'network', title: 'No Services', text }));
  }
  const deployments = new Set(sources.deployments.value?.map(qualifiedName));
  return [
    ingresses.error && notice('warning', `Ingresses are not shown: ${ingresses.error.message}`),
    namespaces.slice(0, MAX_NAMESPACES).map((namespace) => namespaceCard(sources, namespace, deployments)),
    namespaces.length > MAX_NAMESPACES &&
      notice(
        'info',
        `Showing ${MAX_NAMESPACES} of ${namespaces.length} namespaces. Select a namespace to see its graph.`,
      ),
  ];
}

/**
 * @param {Sources} sources
 * @param {string} namespace
 * @param {Set<string>} deployments
 */
function namespaceCard(sources, namespace, deployments) {
  const [ingresses, services, policies, pods] = [
    sources.ingresses,
    sources.services,
    sources.policies,
    sources.pods,
  ].map(({ value = [] }) => value.filter((item) => item.namespace === namespace));
  const note = [
    countOf(ingresses.length, 'Ingress', 'Ingresses'),
    countOf(services.length, 'Service'),
    countOf(policies.length, 'policy', 'policies'),
  ];
  return card(
    { title: namespace, note: note.join(' · '), flush: true },
    graph(buildTopology({ ingresses, services, policies, pods }, deployments), namespace, !sources.policies.error),
    policies.length > 0 && policyTable(policies.toSorted(byName).slice(0, MAX_POLICIES)),
    truncationNote(MAX_POLICIES, policies.length, 'policies', listUrl('networkpolicies', { ns: namespace })),
  );
}
