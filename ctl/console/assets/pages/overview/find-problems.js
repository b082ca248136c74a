// Reduces unhealthy objects to problems: the pods of one workload are one problem.

import { HEALTH, needsAttention, worstFirst } from '../../lib/health.js';
import { qualifiedName, workloadOf } from '../../lib/owners.js';

/** @import { Summary } from '../../api-types.js' */

/**
 * @typedef {Summary & { key: string, kind: string, pods: number }} Problem `pods` counts the unhealthy pods of a workload.
 * @typedef {{ nodes: Summary[], pods: Summary[], claims: Summary[], workloads: Record<string, Summary[]> }} Objects
 */

/**
 * Returns nodes first, because a failed node explains other problems, and then the worst problems.
 * @param {Objects} objects
 */
export function findProblems({ nodes, pods, claims, workloads }) {
  /** @type {Map<string, Problem>} */
  const owners = new Map();
  for (const [kind, items] of Object.entries(workloads)) {
    for (const item of items) {
      // A Job is waiting for as long as it runs.
      const problem = toProblem(kind, kind === 'Job' && item.health === 'waiting' ? { ...item, health: 'ok' } : item);
      owners.set(problem.key, problem);
    }
  }
  const deployments = new Set(workloads.Deployment?.map(qualifiedName));
  const others = claims.map((claim) => toProblem('PersistentVolumeClaim', claim));
  for (const unhealthy of pods.filter(needsAttention)) {
    const pod = unhealthy.status === 'Running' ? { ...unhealthy, status: 'NotReady' } : unhealthy;
    const owner = owners.get(`${pod.namespace}/${workloadOf(pod, deployments)}`);
    if (owner) addPod(owner, pod);
    else others.push(toProblem('Pod', pod));
  }
  const failedNodes = nodes.map((node) => toProblem('Node', node));
  return [failedNodes, [...owners.values(), ...others]].flatMap((group) =>
    group.filter(needsAttention).sort(worstFirst),
  );
}

/**
 * @param {string} kind
 * @param {Summary} item
 * @returns {Problem}
 */
function toProblem(kind, item) {
  return { ...item, kind, key: `${item.namespace}/${kind}/${item.name}`, pods: 0 };
}

/**
 * @param {Problem} owner
 * @param {Summary} pod
 */
function addPod(owner, pod) {
  // A Job that has finished keeps the pods of its failed attempts.
  if (owner.kind === 'Job' && owner.status === 'Complete') return;
  const worse = HEALTH[pod.health].rank < HEALTH[owner.health].rank;
  if (worse) owner.health = pod.health;
  if (worse || !owner.status) owner.status = pod.status;
  owner.pods++;
}
