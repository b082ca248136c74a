// Describes NetworkPolicies in words.

import { h } from '../../lib/dom.js';
import { formatSelector } from '../../lib/selector.js';
import { rowLink } from '../../lib/urls.js';
import { table } from '../../ui/table.js';
import { policyTypes } from './topology.js';

/** @import { Item, KubeObject } from '../../api-types.js' */

/** @param {Item[]} policies */
export function policyTable(policies) {
  const rules = (/** @type {Item} */ policy, /** @type {'Ingress' | 'Egress'} */ type) =>
    policyTypes(policy.object).includes(type)
      ? describeRules(policy, type).map((rule) => h('div', null, rule))
      : h('span', { class: 'muted' }, 'not restricted');
  return table({
    label: 'NetworkPolicies',
    rows: policies,
    key: ({ name }) => name,
    columns: [
      { label: 'NetworkPolicy', cell: (policy) => rowLink({ resource: 'networkpolicies', ...policy }) },
      { label: 'Applies to', cell: ({ object }) => formatSelector(object.spec?.podSelector) || 'all pods' },
      { label: 'Allows from', cell: (policy) => rules(policy, 'Ingress') },
      { label: 'Allows to', cell: (policy) => rules(policy, 'Egress') },
    ],
  });
}

/**
 * Returns one phrase per rule, such as `app=web on 8080`.
 * @param {Item} policy
 * @param {'Ingress' | 'Egress'} type
 */
export function describeRules({ object: { spec = {} } }, type) {
  /** @type {KubeObject[]} */
  const rules = (type === 'Ingress' ? spec.ingress : spec.egress) ?? [];
  if (rules.length === 0) return ['nothing'];
  return rules.map(({ from, to, ports = [] }) => {
    const peers = (from ?? to ?? []).map(describePeer).join(' or ') || 'anywhere';
    return ports.length > 0 ? `${peers} on ${ports.map(describePort).join(', ')}` : peers;
  });
}

/** @param {KubeObject} peer */
function describePeer({ ipBlock, podSelector, namespaceSelector }) {
  if (ipBlock) return ipBlock.except?.length ? `${ipBlock.cidr} except ${ipBlock.except.join(', ')}` : ipBlock.cidr;
  const pods = formatSelector(podSelector) || 'all pods';
  if (!namespaceSelector) return pods;
  const namespaces = formatSelector(namespaceSelector);
  return `${pods} in ${namespaces ? `namespaces with ${namespaces}` : 'all namespaces'}`;
}

/** @param {KubeObject} port */
function describePort({ port, endPort, protocol = 'TCP' }) {
  if (!port) return `all ${protocol} ports`;
  return `${port}${endPort ? `–${endPort}` : ''}${protocol === 'TCP' ? '' : `/${protocol}`}`;
}
