// BackupRepositories and their schedules.

import { watchObjects } from '../../api.js';
import { h } from '../../lib/dom.js';
import { worstFirst } from '../../lib/health.js';
import { region, watched } from '../../lib/live.js';
import { qualifiedName } from '../../lib/owners.js';
import { listUrl, rowLink } from '../../lib/urls.js';
import { age, status } from '../../ui/badge.js';
import { card } from '../../ui/layout.js';
import { inlineCode, whenLoaded } from '../../ui/states.js';
import { table, truncationNote } from '../../ui/table.js';

/** @import { Item } from '../../api-types.js' */

/** The repositories in this namespace serve all namespaces. */
export const SHARED_NAMESPACE = 'kube-system';
const REPOSITORIES = 'backuprepositories';
const MAX_REPOSITORIES = 100;

/**
 * Watches the repositories that serve a namespace. A tenant may use the shared ones without the permission to list them.
 * @param {string} namespace
 * @param {AbortSignal} signal
 */
export function watchRepositories(namespace, signal) {
  const namespaces = namespace ? [...new Set([namespace, SHARED_NAMESPACE])] : [''];
  const select = ['spec', 'status'];
  const sources = namespaces.map((namespace) =>
    watched(watchObjects, { resource: REPOSITORIES, namespace, select }, signal),
  );
  return { sources, list: () => sources.flatMap(({ value }) => value ?? []) };
}

/**
 * @param {string} namespace
 * @param {AbortSignal} signal
 */
export function repositoriesCard(namespace, signal) {
  const { sources, list } = watchRepositories(namespace, signal);
  return region(sources, signal, () => {
    const note = sources[1]?.error?.code === 'forbidden' && `Those in ${SHARED_NAMESPACE} are not visible to you`;
    return card(
      { title: 'BackupRepositories', note, flush: true },
      whenLoaded(sources[0], () => repositoryTable(list())),
    );
  });
}

/** @param {Item[]} repositories */
function repositoryTable(repositories) {
  if (repositories.length === 0)
    return h(
      'p',
      { class: 'card-note' },
      'None. A BackupRepository sets the location and the schedule of volume backups.',
    );
  const rows = repositories.toSorted(worstFirst).slice(0, MAX_REPOSITORIES);
  return [
    table({
      label: 'BackupRepositories',
      rows,
      key: qualifiedName,
      columns: [
        { label: 'Name', cell: (item) => rowLink({ resource: REPOSITORIES, ...item }) },
        { label: 'Namespace', className: 'optional muted', cell: (item) => item.namespace },
        {
          label: 'Location',
          className: 'optional wrap',
          cell: ({ object: { spec } }) => h('code', null, spec.s3?.url ?? spec.directory),
        },
        { label: 'Schedule', className: 'wrap', cell: scheduleCell },
        { label: 'Keeps', className: 'optional', cell: ({ object }) => describeRetention(object.spec.retention) },
        { label: 'Last run', className: 'number optional', cell: ({ object }) => age(object.status?.lastScheduleTime) },
      ],
    }),
    truncationNote(rows.length, repositories.length, 'repositories', listUrl(REPOSITORIES)),
  ];
}

/** @param {Item} repository */
function scheduleCell({ object: { spec, status: { failure = '' } = {} } }) {
  if (!spec.schedule) return h('span', { class: 'muted' }, 'None');
  return [
    h('code', null, spec.schedule),
    ` ${spec.timeZone ?? 'UTC'}`,
    failure && [h('div', null, status('Failing', 'error')), h('span', { class: 'subtitle' }, inlineCode(failure))],
  ];
}

/** @param {Record<string, number>} retention Such as `{ keepLast: 3, keepDaily: 7 }`. */
function describeRetention(retention = {}) {
  const rules = Object.entries(retention).map(([rule, count]) => `${count} ${rule.replace('keep', '').toLowerCase()}`);
  return rules.join(', ') || 'all';
}
