// The first page: totals, problems with their explanations, the map of nodes and pods, and the controllers.

import { getUsage, watchObjects } from '../api.js';
import { h } from '../lib/dom.js';
import { polled, watched } from '../lib/live.js';
import { getQuery } from '../lib/router.js';
import { pageHeader } from '../ui/layout.js';
import { controllersCard } from './overview/controllers.js';
import { mapCard } from './overview/map.js';
import { problemsCard } from './overview/problems.js';
import { totals } from './overview/totals.js';

/** @import { Item, Usage } from '../api-types.js' */
/** @import { Live } from '../lib/live.js' */
/** @import { PageContext } from '../lib/router.js' */

/**
 * @typedef {object} Cluster The data that the sections share.
 * @property {string} namespace
 * @property {Live<Item[]>} nodes
 * @property {Live<Item[]>} pods
 * @property {Record<string, Live<Item[]>>} workloads By kind.
 * @property {Live<Item[]>} claims
 * @property {Live<Usage[]>} nodeUsage
 */

/** @param {PageContext} context */
export default function overviewPage({ signal }) {
  const namespace = getQuery('ns');
  const watch = (/** @type {string} */ resource) => watched(watchObjects, { resource, namespace }, signal);
  /** @type {Cluster} */
  const cluster = {
    namespace,
    nodes: watched(watchObjects, { resource: 'nodes', select: ['spec.unschedulable', 'status.allocatable'] }, signal),
    pods: watch('pods'),
    workloads: {
      Deployment: watch('deployments'),
      StatefulSet: watch('statefulsets'),
      DaemonSet: watch('daemonsets'),
      Job: watch('jobs'),
    },
    claims: watch('persistentvolumeclaims'),
    nodeUsage: polled(() => getUsage({ resource: 'nodes' }), signal),
  };
  return h(
    'div',
    { class: 'page' },
    pageHeader({ title: 'Overview' }),
    totals(cluster, signal),
    h('div', { class: 'overview' }, problemsCard(cluster, signal), mapCard(cluster, signal), controllersCard(signal)),
  );
}
