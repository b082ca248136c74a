// The nodes with their usage and actions.

import { getUsage, watchTable } from '../api.js';
import { h } from '../lib/dom.js';
import { countOf, formatCount } from '../lib/format.js';
import { adjustable, polled, region } from '../lib/live.js';
import { getQuery, setQuery } from '../lib/router.js';
import { rowLink } from '../lib/urls.js';
import { age } from '../ui/badge.js';
import { searchField } from '../ui/controls.js';
import { card, pageHeader, toolbar } from '../ui/layout.js';
import { emptyState, noMatches, whenLoaded } from '../ui/states.js';
import { table } from '../ui/table.js';
import { nodeButtons, nodeDenials } from './nodes/actions.js';
import { nodeStatus, usageMeter } from './nodes/capacity.js';

/** @import { Table, Usage } from '../api-types.js' */
/** @import { PageContext } from '../lib/router.js' */

/** Unhealthy nodes come first. The filter finds the nodes beyond this limit. */
const MAX_NODES = 200;
const SELECT = ['spec.unschedulable', 'status.allocatable', 'status.addresses', 'status.nodeInfo'];

/** @param {PageContext} context */
export default function nodesPage({ signal }) {
  const { live: nodes, change } = adjustable(
    watchTable,
    { resource: 'nodes', sort: 'HEALTH', limit: MAX_NODES, select: SELECT, search: getQuery('q') },
    signal,
  );
  const usage = polled(() => getUsage({ resource: 'nodes' }), signal);
  const denied = nodeDenials();
  const filter = (/** @type {string} */ q) => {
    setQuery({ q });
    change({ search: q });
  };
  return h(
    'div',
    { class: 'page' },
    pageHeader({
      title: 'Nodes',
      badges: region(
        [nodes],
        signal,
        () => nodes.value && h('span', { class: 'muted' }, formatCount(nodes.value.total)),
      ),
    }),
    toolbar(searchField('Filter by name, label or value', getQuery('q'), filter)),
    card(
      { flush: true },
      region([nodes, usage, denied.cordon, denied.drain], signal, () =>
        whenLoaded(nodes, (value) => nodeTable(value, usage.value, denied)),
      ),
    ),
  );
}

/**
 * @param {Table} nodes
 * @param {Usage[] | undefined} usage
 * @param {ReturnType<typeof nodeDenials>} denied
 */
function nodeTable({ rows, matched, total }, usage, denied) {
  if (total === 0) return emptyState({ icon: 'node', title: 'No nodes', text: 'No agent has joined the cluster.' });
  if (matched === 0) return noMatches();
  return [
    table({
      label: 'Nodes',
      rows,
      key: (node) => node.name,
      columns: [
        { label: 'Name', cell: (node) => rowLink({ resource: 'nodes', name: node.name }) },
        { label: 'Status', cell: nodeStatus },
        { label: 'CPU', className: 'optional', cell: (node) => usageMeter(node, usage, 'cpu') },
        { label: 'Memory', className: 'optional', cell: (node) => usageMeter(node, usage, 'memory') },
        { label: 'Address', className: 'optional', cell: ({ object }) => object.status?.addresses?.[0]?.address },
        { label: 'Version', className: 'optional muted', cell: ({ object }) => object.status?.nodeInfo?.agentVersion },
        { label: 'Age', className: 'number optional', cell: (node) => age(node.time * 1000) },
        { label: 'Actions', className: 'row-actions', cell: (node) => nodeButtons(node, denied) },
      ],
    }),
    matched > rows.length &&
      h(
        'p',
        { class: 'card-note' },
        `Showing ${rows.length} of ${countOf(matched, 'node')}. Use the filter to find others.`,
      ),
  ];
}
