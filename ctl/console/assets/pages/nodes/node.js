// The page of one node.

import { getUsage } from '../../api.js';
import { h } from '../../lib/dom.js';
import { polled, region } from '../../lib/live.js';
import { listUrl } from '../../lib/urls.js';
import { conditionsCard, metadataCard, whyCard } from '../../object/cards.js';
import { objectPage } from '../../object/page.js';
import { icon } from '../../ui/icons.js';
import { columns, stack } from '../../ui/layout.js';
import { tableCard } from '../../ui/table-card.js';
import { nodeButtons, nodeDenials } from './actions.js';
import { usageMeter } from './capacity.js';

/** @import { Item, Usage } from '../../api-types.js' */
/** @import { Child } from '../../lib/dom.js' */
/** @import { PageContext } from '../../lib/router.js' */
/** @import { Subject } from '../../object/page.js' */

/** @param {PageContext} context */
export default function nodePage(context) {
  return objectPage(context, {
    resource: 'nodes',
    tabs: (subject) => [{ id: 'overview', label: 'Overview', render: (signal) => overview(subject, signal) }],
    actions: (subject, signal) => {
      const denied = nodeDenials();
      return region([subject.changes, denied.cordon, denied.drain], signal, () => [
        simulateLink(subject.ref.name),
        nodeButtons(subject.item, denied),
      ]);
    },
  });
}

/** @param {string} name */
function simulateLink(name) {
  return h('a', { class: 'button', href: listUrl('simulate', { loseNodes: name }) }, icon('flask'), 'Simulate loss');
}

/**
 * @param {Subject} subject
 * @param {AbortSignal} signal
 */
function overview(subject, signal) {
  const usage = polled(() => getUsage({ resource: 'nodes' }), signal);
  const pods = {
    query: { fields: `spec.nodeName=${subject.ref.name}` },
    omit: ['NODE'],
    emptyText: 'No pod runs on this node.',
  };
  return stack(
    whyCard(subject, signal),
    region([subject.changes, usage], signal, () =>
      columns(metadataCard(subject.item, details(subject.item, usage.value)), conditionsCard(subject.item)),
    ),
    tableCard('Pods', 'pods', pods, signal),
  );
}

/**
 * @param {Item} node
 * @param {Usage[] | undefined} usage
 * @returns {[string, Child][]}
 */
function details(node, usage) {
  const { spec = {}, status: { addresses = [], nodeInfo = {} } = {} } = node.object;
  /** @type {{ key: string, value?: string, effect: string }[]} */
  const taints = spec.taints ?? [];
  return [
    ['CPU', usageMeter(node, usage, 'cpu')],
    ['Memory', usageMeter(node, usage, 'memory')],
    ['Addresses', addresses.map((/** @type {{ address: string }} */ entry) => entry.address).join(', ')],
    ['Pod CIDR', spec.podCIDR],
    ['Version', nodeInfo.agentVersion],
    ['System', [nodeInfo.osImage, nodeInfo.kernelVersion, nodeInfo.architecture].filter(Boolean).join(' · ')],
    [
      'Taints',
      taints.map(({ key, value, effect }) =>
        h('div', null, h('code', null, `${key}${value ? `=${value}` : ''}:${effect}`)),
      ),
    ],
  ];
}
