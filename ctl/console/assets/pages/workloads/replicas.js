// The states, replica counts and pod templates of the workload kinds, in one shape.

import { HEALTH } from '../../lib/health.js';
import { formatSelector } from '../../lib/selector.js';

/** @import { Item, KubeObject } from '../../api-types.js' */
/** @import { Tone } from '../../ui/badge.js' */
/** @typedef {{ desired: number, current: number, updated: number, ready: number, available: number }} Replicas */
/** @typedef {{ name: string, image: string, resources?: Record<'requests' | 'limits', Record<string, string> | undefined> }} Container */

/** @type {Record<string, { label: string, tone: Tone } | undefined>} By `status.rollout.phase`. */
export const PHASE_STATES = {
  Canary: { label: 'Canary', tone: 'info' },
  RollingBack: { label: 'Rolling back', tone: 'error' },
  RolledBack: { label: 'Rolled back', tone: 'error' },
};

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
 * @param {string} resource
 * @param {Item} workload
 * @returns {{ label: string, tone: Tone }}
 */
export function workloadState(resource, { health, object }) {
  const counts = replicaCounts(resource, object);
  const phase = health === 'terminating' ? undefined : PHASE_STATES[object.status?.rollout?.phase];
  if (phase) return phase;
  if (health === 'error' || health === 'terminating') return HEALTH[health];
  if (object.spec?.paused) return { label: 'Paused', tone: 'neutral' };
  if (object.spec?.suspend) return { label: 'Suspended', tone: 'neutral' };
  if (resource === 'cronjobs') return { label: 'Scheduled', tone: 'ok' };
  if (!counts) return object.status?.completionTime ? HEALTH.done : { label: 'Running', tone: 'info' };
  if (health === 'waiting')
    return { label: counts.desired > 0 && counts.available === 0 ? 'Unavailable' : 'Progressing', tone: 'warning' };
  return counts.desired === 0 ? { label: 'No replicas', tone: 'neutral' } : HEALTH.ok;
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
