// The replica counts and pod templates of the workload kinds, in one shape.

import { formatSelector } from '../../lib/selector.js';

/** @import { KubeObject } from '../../api-types.js' */
/** @typedef {{ desired: number, current: number, updated: number, ready: number, available: number }} Replicas */
/** @typedef {{ name: string, image: string, resources?: Record<'requests' | 'limits', Record<string, string> | undefined> }} Container */

/**
 * Returns the counts of a kind that keeps replicas running, and undefined for Jobs and CronJobs.
 * @param {string} resource
 * @param {KubeObject} object
 * @returns {Replicas | undefined}
 */
export function replicaCounts(resource, { spec = {}, status = {} }) {
  if (resource === 'jobs' || resource === 'cronjobs') return undefined;
  if (resource === 'daemonsets') {
    return {
      desired: status.desiredNumberScheduled ?? 0,
      current: status.currentNumberScheduled ?? 0,
      updated: status.updatedNumberScheduled ?? 0,
      ready: status.numberReady ?? 0,
      available: status.numberAvailable ?? 0,
    };
  }
  const hasRevisions = resource === 'deployments' || resource === 'statefulsets';
  return {
    desired: spec.replicas ?? 0,
    current: status.replicas ?? 0,
    updated: (hasRevisions ? status.updatedReplicas : status.replicas) ?? 0,
    ready: status.readyReplicas ?? 0,
    available: status.availableReplicas ?? 0,
  };
}

/**
 * @param {KubeObject} object
 * @returns {Container[]}
 */
export function containersOf({ spec }) {
  return (spec?.jobTemplate?.spec ?? spec)?.template?.spec?.containers ?? [];
}

/**
 * Returns the selector of a workload's pods, or an empty string for a CronJob.
 * @param {KubeObject} object
 */
export function podSelector({ kind, spec }) {
  return formatSelector(kind === 'ReplicationController' ? { matchLabels: spec.selector } : spec.selector);
}
