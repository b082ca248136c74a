// Derives the paths from Ingresses to Services to pods in one namespace, with the NetworkPolicies that guard the pods.

import { groupBy } from '../../lib/group-by.js';
import { byName } from '../../lib/health.js';
import { workloadOf } from '../../lib/owners.js';
import { matchesSelector } from '../../lib/selector.js';

/** @import { Item, KubeObject } from '../../api-types.js' */

/**
 * @typedef {{ ingresses: Item[], services: Item[], policies: Item[], pods: Item[] }} Objects
 * @typedef {{ workload: string, pods: Item[], services: Item[], policies: Item[] }} PodGroup
 *   The pods of one workload that the same Services and policies select. `policies` has only those that restrict incoming traffic.
 * @typedef {{ name: string, service: Item | undefined, groups: PodGroup[] }} ServiceNode Without `service`, an Ingress names a missing one.
 * @typedef {{ ingress: Item, services: ServiceNode[] }} IngressNode
 * @typedef {{ ingresses: IngressNode[], services: ServiceNode[], groups: PodGroup[] }} Topology
 */

/**
 * Each list is in the order in which the previous list refers to it, which avoids most crossing edges.
 * @param {Objects} objects
 * @param {Set<string>} deployments As for `workloadOf`.
 * @returns {Topology}
 */
export function buildTopology(objects, deployments) {
  const groups = groupPods(objects, deployments);
  const byServiceName = new Map(objects.services.map((service) => [service.name, service]));
  /** @type {Map<string, ServiceNode>} */
  const nodes = new Map();
  const serviceNode = (/** @type {string} */ name) => {
    const service = byServiceName.get(name);
    const node = nodes.get(name) ?? {
      name,
      service,
      groups: groups.filter(({ services }) => service && services.includes(service)),
    };
    nodes.set(name, node);
    return node;
  };
  const ingresses = objects.ingresses
    .toSorted(byName)
    .map((ingress) => ({ ingress, services: backendNames(ingress.object).map(serviceNode) }));
  for (const { name } of objects.services.toSorted(byName)) serviceNode(name);
  const services = [...nodes.values()];
  const guarded = groups.filter(({ policies }) => policies.length > 0);
  return { ingresses, services, groups: [...new Set([...services.flatMap((node) => node.groups), ...guarded])] };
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
 * @param {KubeObject} ingress
 * @returns {string[]}
 */
function backendNames({ spec = {} }) {
  /** @type {KubeObject[]} */
  const paths = (spec.rules ?? []).flatMap((/** @type {KubeObject} */ rule) => rule.http?.paths ?? []);
  return [
    ...new Set(
      [...paths.map(({ backend }) => backend), spec.defaultBackend].flatMap((backend) => backend?.service?.name ?? []),
    ),
  ];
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
