// PersistentVolumeClaims with their usage, volume operations, BackupRepositories, PersistentVolumes and StorageClasses.

import { watchObjects } from '../api.js';
import { h } from '../lib/dom.js';
import { parseQuantity } from '../lib/format.js';
import { HEALTH, worstFirst } from '../lib/health.js';
import { region, watched } from '../lib/live.js';
import { inNamespace } from '../lib/namespace.js';
import { qualifiedName } from '../lib/owners.js';
import { getQuery } from '../lib/router.js';
import { listUrl, objectLink, rowLink } from '../lib/urls.js';
import { age, status } from '../ui/badge.js';
import { card, pageHeader } from '../ui/layout.js';
import { emptyState, whenLoaded } from '../ui/states.js';
import { tableCard } from '../ui/table-card.js';
import { table, truncationNote } from '../ui/table.js';
import { backupButtons } from './storage/back-up.js';
import { attachmentLine, claimVolumes, usageMeter } from './storage/csi.js';
import { operationsCard } from './storage/operations.js';
import { repositoriesCard } from './storage/repositories.js';

/** @import { Item } from '../api-types.js' */
/** @import { PageContext } from '../lib/router.js' */
/** @import { ClaimVolumes } from './storage/csi.js' */
/** @typedef {Map<string, { used: number, capacity: number }>} UsageByVolume */

const CLAIMS = 'persistentvolumeclaims';
/** The unhealthy and the fullest claims are shown. The list of the kind has all of them. */
const MAX_CLAIMS = 100;

/** @param {PageContext} context */
export default function storagePage({ signal }) {
  const namespace = getQuery('ns');
  const claims = watched(
    watchObjects,
    { resource: CLAIMS, namespace, select: ['spec', 'metadata.annotations'] },
    signal,
  );
  const volumes = watched(
    watchObjects,
    { resource: 'persistentvolumes', select: ['metadata.uid', 'spec.capacity'] },
    signal,
  );
  const nodes = watched(watchObjects, { resource: 'nodes', select: ['status.volumes'] }, signal);
  const details = claimVolumes(namespace, signal);
  const backups = backupButtons(details, signal);
  return h(
    'div',
    { class: 'page' },
    pageHeader({ title: 'Storage' }),
    region([claims, volumes, nodes, details.changes, backups.changes], signal, () => {
      const usage = measure(volumes.value ?? [], nodes.value ?? []);
      const note = (volumes.error || nodes.error) && 'Usage needs permission to list nodes and PersistentVolumes';
      return card(
        { title: 'PersistentVolumeClaims', note, flush: true },
        whenLoaded(claims, (items) =>
          items.length > 0 ? claimTable(items, usage, details, backups.render) : noClaims(namespace),
        ),
      );
    }),
    operationsCard({ namespace }, signal),
    repositoriesCard(namespace, signal),
    tableCard(
      'PersistentVolumes',
      'persistentvolumes',
      { omit: ['VOLUMEATTRIBUTESCLASS', 'VOLUMEMODE', 'REASON', 'PATH'] },
      signal,
    ),
    tableCard('StorageClasses', 'storageclasses', {}, signal),
  );
}

/**
 * Each node reports the usage of its volumes by their UID. It omits the usage until the first measurement.
 * @param {Item[]} volumes
 * @param {Item[]} nodes
 * @returns {UsageByVolume}
 */
function measure(volumes, nodes) {
  const reports = new Map(
    nodes.flatMap(({ object }) => object?.status?.volumes ?? []).map(({ uid, used }) => [uid, Number(used)]),
  );
  return new Map(
    volumes.flatMap(({ name, object: { metadata, spec } }) => {
      const used = reports.get(metadata.uid);
      return used ? [[name, { used, capacity: parseQuantity(spec?.capacity?.storage) }]] : [];
    }),
  );
}

/** @param {string} namespace */
function noClaims(namespace) {
  return emptyState({
    icon: 'storage',
    title: 'No claims',
    text: `No pod has requested a persistent volume ${inNamespace(namespace)}.`,
  });
}

/**
 * @param {Item[]} claims
 * @param {UsageByVolume} usage
 * @param {ClaimVolumes} details
 * @param {(claim: Item) => Node} backupButton
 */
function claimTable(claims, usage, details, backupButton) {
  const fullness = (/** @type {Item} */ claim) => {
    const { used = 0, capacity = 0 } = usage.get(claim.object.spec.volumeName) ?? {};
    return capacity && used / capacity;
  };
  const usageCell = (/** @type {Item} */ claim) =>
    usageMeter(claim, details.driver(claim) ? details.usage(claim) : usage.get(claim.object.spec.volumeName));
  const volumeCell = (/** @type {Item} */ claim) => {
    const [name, driver] = [claim.object.spec.volumeName, details.driver(claim)];
    if (!driver) return name && objectLink({ resource: 'persistentvolumes', name });
    return h('div', null, driver, details.attachments(claim).map(attachmentLine));
  };
  const rows = claims
    .toSorted((a, b) => HEALTH[a.health].rank - HEALTH[b.health].rank || fullness(b) - fullness(a) || worstFirst(a, b))
    .slice(0, MAX_CLAIMS);
  return [
    table({
      label: 'PersistentVolumeClaims',
      rows,
      key: qualifiedName,
      columns: [
        { label: 'Name', cell: (claim) => rowLink({ resource: CLAIMS, ...claim }) },
        { label: 'Namespace', className: 'optional muted', cell: (claim) => claim.namespace },
        { label: 'Status', cell: (claim) => status(claim.status, HEALTH[claim.health].tone) },
        { label: 'Usage', cell: usageCell },
        { label: 'Requested', className: 'optional', cell: ({ object }) => object.spec.resources?.requests?.storage },
        { label: 'Class', className: 'optional', cell: ({ object }) => object.spec.storageClassName },
        { label: 'Volume', className: 'optional flexible', cell: volumeCell },
        { label: 'Age', className: 'number optional', cell: (claim) => age(claim.time * 1000) },
        { label: 'Actions', className: 'row-actions', cell: backupButton },
      ],
    }),
    truncationNote(rows.length, claims.length, 'claims', listUrl(CLAIMS)),
  ];
}
