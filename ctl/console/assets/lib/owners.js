// Relates pods to their workloads.

/** @import { Summary } from '../api-types.js' */

/**
 * Returns the controller of a pod as `Kind/name`, with a Deployment in place of its ReplicaSet. Empty if the pod has no controller.
 * @param {Summary} pod
 * @param {Set<string>} deployments The existing Deployments as `namespace/name`.
 */
export function workloadOf({ namespace, owner }, deployments) {
  // A Deployment names its ReplicaSets NAME-HASH. Using the name avoids a watch of all ReplicaSets.
  const name = /^ReplicaSet\/(.+)-[^-]+$/.exec(owner)?.[1];
  return name && deployments.has(`${namespace}/${name}`) ? `Deployment/${name}` : owner;
}

/** @param {{ namespace: string, name: string }} item */
export function qualifiedName({ namespace, name }) {
  return `${namespace}/${name}`;
}
