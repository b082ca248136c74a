// The page of an object whose kind has no page of its own, including custom resources.

import { watchTable } from '../api.js';
import { h } from '../lib/dom.js';
import { region, watched } from '../lib/live.js';
import { childController } from '../lib/router.js';
import { GATEWAYS, ROUTE_KINDS } from '../lib/routes.js';
import { formatSelector } from '../lib/selector.js';
import { conditionsCard, metadataCard, whyCard } from '../object/cards.js';
import { certificatesCard } from '../object/certificates.js';
import { configMapData, secretData } from '../object/data.js';
import { objectPage } from '../object/page.js';
import { requestsTab } from '../object/requests.js';
import { stack } from '../ui/layout.js';
import { tableCard } from '../ui/table-card.js';
import { columnLabel, isEmptyCell } from '../ui/table-columns.js';
import { claimActions } from './storage/back-up.js';
import { csiVolumeCard } from './storage/csi.js';
import { claimOperations, operationCard } from './storage/operations.js';
import { snapshotsTab } from './storage/snapshots.js';

/** @import { Table } from '../api-types.js' */
/** @import { PageContext } from '../lib/router.js' */
/** @import { Subject } from '../object/page.js' */
/** @import { Tab } from '../ui/tabs.js' */

/** @type {Record<string, ((subject: Subject, signal: AbortSignal) => Node) | undefined>} */
const EXTRA_SECTIONS = {
  configmaps: configMapData,
  secrets: secretData,
  services: servicePods,
  ingresses: certificatesCard,
  [GATEWAYS]: certificatesCard,
  persistentvolumeclaims: (subject, signal) =>
    h('div', { class: 'region' }, csiVolumeCard(subject, signal), claimOperations(subject, signal)),
  volumebackups: operationCard,
  volumerestores: operationCard,
  volumemoves: operationCard,
};

/** @param {PageContext} context */
export default function genericObjectPage(context) {
  const { resource } = context.params;
  const actions = resource === 'persistentvolumeclaims' ? claimActions : undefined;
  return objectPage(context, { resource, tabs: listTabs, actions });
}

/** @param {Subject} subject */
function listTabs(subject) {
  /** @type {Tab[]} */
  const tabs = [{ id: 'overview', label: 'Overview', render: (signal) => overview(subject, signal) }];
  if (ROUTE_KINDS[subject.ref.resource])
    tabs.push({ id: 'requests', label: 'Requests', render: (signal) => requestsTab(subject, signal) });
  if (['persistentvolumeclaims', 'backuprepositories'].includes(subject.ref.resource))
    tabs.push({ id: 'snapshots', label: 'Snapshots', render: (signal) => snapshotsTab(subject, signal) });
  return tabs;
}

/**
 * @param {Subject} subject
 * @param {AbortSignal} signal
 */
function overview(subject, signal) {
  const { resource, namespace, name } = subject.ref;
  const row = watched(watchTable, { resource, namespace, fields: `metadata.name=${name}` }, signal);
  return stack(
    whyCard(subject, signal),
    region([subject.changes, row], signal, () => metadataCard(subject.item, row.value && columnFacts(row.value))),
    EXTRA_SECTIONS[resource]?.(subject, signal),
    region([subject.changes], signal, () => conditionsCard(subject.item)),
  );
}

/**
 * The columns of `ctl get` summarize every kind, including the printer columns of a CRD.
 * @param {Table} table
 * @returns {[string, string][]}
 */
function columnFacts({ columns, rows: [row] }) {
  return columns.flatMap(({ name }, index) => {
    const cell = row?.cells[index] ?? '';
    return name === 'NAME' || name === 'AGE' || isEmptyCell(cell) ? [] : [[columnLabel(name), cell]];
  });
}

/**
 * @param {Subject} subject
 * @param {AbortSignal} signal
 */
function servicePods(subject, signal) {
  const element = h('div', { class: 'region' });
  let shown = { labels: '', watch: childController(signal) };

  function followSelector() {
    const labels = formatSelector({ matchLabels: subject.item.object.spec?.selector });
    if (labels === shown.labels) return;
    shown.watch.abort();
    shown = { labels, watch: childController(signal) };
    const options = { query: { namespace: subject.ref.namespace, labels }, emptyText: `No pod matches ${labels}.` };
    element.replaceChildren((labels && tableCard('Pods', 'pods', options, shown.watch.signal)) ?? '');
  }

  subject.changes.subscribe(followSelector, signal);
  followSelector();
  return element;
}
