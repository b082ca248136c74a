// Backups, restores and moves of volumes, with their progress.

import { watchObjects } from '../../api.js';
import { h } from '../../lib/dom.js';
import { countOf, formatBytes, formatDuration } from '../../lib/format.js';
import { region, watched } from '../../lib/live.js';
import { listUrl, objectLink, rowLink } from '../../lib/urls.js';
import { age, progressBar, status } from '../../ui/badge.js';
import { card, facts } from '../../ui/layout.js';
import { inlineCode, whenLoaded } from '../../ui/states.js';
import { table } from '../../ui/table.js';

/** @import { Item } from '../../api-types.js' */
/** @import { Subject } from '../../object/page.js' */
/** @import { Tone } from '../../ui/badge.js' */
/** @typedef {Item & { resource: string }} Operation */

/** @type {Record<string, string>} By resource ID. */
const NOUNS = { volumebackups: 'Backup', volumerestores: 'Restore', volumemoves: 'Move' };
/** @type {Record<string, Tone | undefined>} By phase. */
const TONES = { Pending: 'warning', Running: 'info', Succeeded: 'ok', Failed: 'error' };
/** The unfinished and the newest operations are shown. */
const MAX_OPERATIONS = 20;

/**
 * @param {{ namespace: string, claim?: string }} scope
 * @param {AbortSignal} signal
 */
export function operationsCard({ namespace, claim }, signal) {
  const resources = Object.keys(NOUNS);
  const sources = resources.map((resource) =>
    watched(watchObjects, { resource, namespace, select: ['spec', 'status'] }, signal),
  );
  const concernsClaim = (/** @type {Item} */ { object }) =>
    !claim || object.spec.claimName === claim || object.status?.claims?.includes(claim);
  return region(sources, signal, () => {
    const operations = sources.flatMap(({ value = [] }, index) =>
      value.filter(concernsClaim).map((item) => ({ ...item, resource: resources[index] })),
    );
    const loaded = sources.find(({ value }) => value);
    const note = loaded && sources.find(({ error }) => error)?.error?.message;
    return card(
      { title: 'Backups, restores and moves', note, flush: true },
      whenLoaded(loaded ?? sources[0], () => operationTable(operations, namespace)),
    );
  });
}

/**
 * @param {Subject} subject A PersistentVolumeClaim.
 * @param {AbortSignal} signal
 */
export function claimOperations({ ref }, signal) {
  return operationsCard({ namespace: ref.namespace, claim: ref.name }, signal);
}

/**
 * @param {Subject} subject A VolumeBackup, VolumeRestore or VolumeMove.
 * @param {AbortSignal} signal
 */
export function operationCard(subject, signal) {
  return region([subject.changes], signal, () => {
    const { phase, startTime, completionTime, bytesAdded, pausedMilliseconds, consistency } =
      subject.item.object.status ?? {};
    if (!startTime) return null;
    return card(
      { title: NOUNS[subject.ref.resource] },
      facts([
        ['Progress', phase === 'Running' && progress(subject.item)],
        ['Started', [age(startTime), ' ago']],
        ['Duration', completionTime && formatDuration((Date.parse(completionTime) - Date.parse(startTime)) / 1000)],
        ['Consistency', consistency],
        ['Pods paused for', pausedMilliseconds && `${pausedMilliseconds / 1000} s`],
        ['Added to the repository', bytesAdded && formatBytes(bytesAdded)],
      ]),
    );
  });
}

/**
 * @param {Operation[]} operations
 * @param {string} namespace
 */
function operationTable(operations, namespace) {
  if (operations.length === 0) return h('p', { class: 'card-note' }, 'No recent operations.');
  const isActive = (/** @type {Item} */ { health }) => Number(health === 'waiting' || health === 'terminating');
  const rows = operations.toSorted((a, b) => isActive(b) - isActive(a) || b.time - a.time).slice(0, MAX_OPERATIONS);
  const lists = Object.entries(NOUNS).map(([resource, noun]) => [
    ' ',
    h('a', { href: listUrl(resource, { ns: namespace }) }, `All ${noun.toLowerCase()}s`),
    '.',
  ]);
  return [
    table({
      label: 'Volume operations',
      rows,
      key: ({ resource, namespace, name }) => `${resource}/${namespace}/${name}`,
      columns: [
        { label: 'Name', cell: rowLink },
        { label: 'Namespace', className: 'optional muted', cell: (item) => item.namespace },
        {
          label: 'Operation',
          cell: ({ resource, object }) => (object.spec.mode === 'Verify' ? 'Verification' : NOUNS[resource]),
        },
        { label: 'Claim', className: 'optional', cell: claimLink },
        { label: 'Status', cell: (item) => status(item.status, TONES[item.status] ?? 'neutral') },
        { label: 'Progress', className: 'wrap', cell: progress },
        { label: 'Age', className: 'number optional', cell: (item) => age(item.time * 1000) },
      ],
    }),
    rows.length < operations.length &&
      h('p', { class: 'card-note' }, `Showing ${rows.length} of ${countOf(operations.length, 'operation')}.`, lists),
  ];
}

/** @param {Item} operation */
function claimLink({ namespace, object }) {
  return objectLink({ resource: 'persistentvolumeclaims', namespace, name: object.spec.claimName });
}

/** @param {Item} operation */
function progress({ name, object }) {
  const { phase, step = '', message, bytesDone = 0, bytesTotal = 0, retries } = object.status ?? {};
  if (phase !== 'Running') return message && inlineCode(message);
  const bytes =
    bytesTotal > 0
      ? `${formatBytes(bytesDone)} of ${formatBytes(bytesTotal)}`
      : bytesDone > 0 && formatBytes(bytesDone);
  return h(
    'div',
    { class: 'operation-progress' },
    [step, bytes, retries && countOf(retries, 'retry', 'retries')].filter(Boolean).join(' · '),
    bytesTotal > 0 && progressBar(`Progress of ${name}`, [{ value: bytesDone, tone: 'info' }], bytesTotal),
    message && h('span', { class: 'subtitle' }, inlineCode(message)),
  );
}
