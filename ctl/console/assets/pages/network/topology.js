// Derives the paths from Ingresses, Gateways and routes to Services to pods in one namespace, with the NetworkPolicies that guard the pods.

import { groupBy } from '../../lib/group-by.js';
import { byName } from '../../lib/health.js';
import { qualifiedName, workloadOf } from '../../lib/owners.js';
import { matchesSelector } from '../../lib/selector.js';

/** @import { Item, KubeObject } from '../../api-types.js' */

/**
 * @typedef {Item & { resource: string }} Route An Ingress, or a route of the Gateway API.
 * @typedef {{ routes: Route[], gateways: Item[], services: Item[], policies: Item[], pods: Item[] }} Objects
 * @typedef {{ workload: string, pods: Item[], services: Item[], policies: Item[] }} PodGroup
 *   The pods of one workload that the same Services and policies select. `policies` has only those that restrict incoming traffic.
 * @typedef {{ namespace: string, name: string }} Reference
 * @typedef {Reference & { service: Item | undefined, groups: PodGroup[] }} ServiceNode
 *   `service` is undefined if the Service is missing or in another namespace.
 * @typedef {{ route: Route, services: ServiceNode[] }} RouteNode
 * @typedef {Reference & { gateway: Item | undefined, routes: RouteNode[] }} GatewayNode `gateway` is undefined like `service`.
 * @typedef {{ gateways: GatewayNode[], routes: RouteNode[], services: ServiceNode[], groups: PodGroup[] }} Topology
 */

/**
 * Each list is in the order in which the previous list refers to it, which avoids most crossing edges.
 * @param {Objects} objects
 * @param {Set<string>} deployments As for `workloadOf`.
 * @returns {Topology}
 */
export function buildTopology(objects, deployments) {
  const groups = groupPods(objects, deployments);
  const byServiceName = new Map(objects.services.map((service) => [qualifiedName(service), service]));
  /** @type {Map<string, ServiceNode>} */
  const nodes = new Map();
  const serviceNode = (/** @type {Reference} */ { namespace, name }) => {
    const key = `${namespace}/${name}`;
    const service = byServiceName.get(key);
    const node = nodes.get(key) ?? {
      namespace,
      name,
      service,
      groups: groups.filter(({ services }) => service && services.includes(service)),
    };
    nodes.set(key, node);
    return node;
  };
  const routes = objects.routes
    .toSorted((a, b) => b.resource.localeCompare(a.resource) || byName(a, b))
    .map((route) => ({ route, services: [...new Set(backends(route).map(serviceNode))] }));
  objects.services.toSorted(byName).forEach(serviceNode);
  const services = [...nodes.values()];
  const guarded = groups.filter(({ policies }) => policies.length > 0);
  return {
    gateways: gatewayNodes(routes, objects.gateways),
    routes,
    services,
    groups: [...new Set([...services.flatMap((node) => node.groups), ...guarded])],
  };
}

/**
 * Returns a list of a custom resource, whose CRD may allow any shape.
 * @param {unknown} value
 * @returns {KubeObject[]}
 */
export function listOf(value) {
  return Array.isArray(value) ? value.filter(Boolean) : [];
}

/**
 * Returns the directions that a policy restricts, with Kubernetes' default.
 * @param {KubeObject} policy
 * @returns {string[]}
 */
export function policyTypes({ spec = {} }) {
  return spec.policyTypes ?? (spec.egress?.length ? ['Ingress', 'Egress'] : ['Ingress']);
}

/**
 * @param {Route} route
 * @returns {Reference[]}
 */
function backends({ resource, namespace, object: { spec = {} } }) {
  const rules = listOf(spec.rules);
  if (resource !== 'ingresses')
    return references(
      rules.flatMap((rule) => listOf(rule.backendRefs)),
      'Service',
      namespace,
    );
  const all = [...rules.flatMap((rule) => listOf(rule.http?.paths)).map(({ backend }) => backend), spec.defaultBackend];
  return references(listOf(all.map((backend) => backend?.service)), 'Service', namespace);
}

/**
 * Applies the Gateway API's defaults for the kind and the namespace of references, and drops those to other kinds.
 * @param {KubeObject[]} written
 * @param {string} kind
 * @param {string} namespace
 * @returns {Reference[]}
 */
function references(written, kind, namespace) {
  return written
    .filter((reference) => (reference.kind ?? kind) === kind)
    .map((reference) => ({ namespace: String(reference.namespace ?? namespace), name: String(reference.name) }));
}

/**
 * @param {RouteNode[]} routes
 * @param {Item[]} gateways
 */
function gatewayNodes(routes, gateways) {
  /** @type {Map<string, GatewayNode>} */
  const nodes = new Map();
  const gatewayNode = (/** @type {Reference} */ { namespace, name }) => {
    const key = `${namespace}/${name}`;
    const gateway = gateways.find((one) => qualifiedName(one) === key);
    const node = nodes.get(key) ?? { namespace, name, gateway, routes: [] };
    nodes.set(key, node);
    return node;
  };
  for (const node of routes) {
    const parents = references(listOf(node.route.object.spec?.parentRefs), 'Gateway', node.route.namespace);
    for (const parent of new Set(parents.map(gatewayNode))) parent.routes.push(node);
  }
  gateways.toSorted(byName).forEach(gatewayNode);
  return [...nodes.values()];
}

/**
 * @param {Objects} objects
 * @param {Set<string>} deployments
 */
function groupPods({ pods, services, policies }, deployments) {
  const selecting = services.filter(({ object }) => Object.keys(object.spec?.selector ?? {}).length > 0);
  const guarding = policies.filter(({ object }) => policyTypes(object).includes('Ingress')).sort(byName);
  // Replicas have equal labels, so the selectors are evaluated once per set of labels instead of once per pod.
  const alike = groupBy(
    pods.filter(({ health }) => health !== 'done'),
    (pod) => JSON.stringify([pod.owner || pod.name, pod.object?.metadata?.labels]),
  );
  /** @type {Map<string, PodGroup>} */
  const groups = new Map();
  for (const members of alike.values()) {
    const labels = members[0].object?.metadata?.labels ?? {};
    const group = {
      workload: workloadOf(members[0], deployments) || `Pod/${members[0].name}`,
      pods: members,
      services: selecting.filter(({ object }) => matchesSelector({ matchLabels: object.spec.selector }, labels)),
      policies: guarding.filter(({ object }) => matchesSelector(object.spec?.podSelector, labels)),
    };
    const key = JSON.stringify([
      group.workload,
      ...[group.services, group.policies].map((items) => items.map(({ name }) => name)),
    ]);
    groups.set(key, { ...group, pods: members.concat(groups.get(key)?.pods ?? []) });
  }
  return [...groups.values()].sort((a, b) => a.workload.localeCompare(b.workload));
}
