// Deployments, StatefulSets, DaemonSets, Jobs and CronJobs in one table, the unhealthy ones first.

import { watchTable } from '../api.js';
import { h } from '../lib/dom.js';
import { HEALTH, worstFirst } from '../lib/health.js';
import { adjustable, Live, region } from '../lib/live.js';
import { inNamespace } from '../lib/namespace.js';
import { getQuery, setQuery } from '../lib/router.js';
import { listUrl, rowLink } from '../lib/urls.js';
import { age, progressBar, status } from '../ui/badge.js';
import { searchField, segmented } from '../ui/controls.js';
import { card, pageHeader, toolbar } from '../ui/layout.js';
import { emptyState, errorState, loadingState, noMatches } from '../ui/states.js';
import { table, truncationNote } from '../ui/table.js';
import { containersOf, replicaCounts, workloadState } from './workloads/replicas.js';

/** @import { Row, Table } from '../api-types.js' */
/** @import { PageContext } from '../lib/router.js' */
/** @import { Column } from '../ui/table.js' */
/** @typedef {Row & { resource: string, kind: string }} Workload */
/** @typedef {{ resource: string, kind: string, live: Live<Table> }} Source */

const KINDS = ['Deployment', 'StatefulSet', 'DaemonSet', 'Job', 'CronJob'].map((kind) => ({
  kind,
  resource: `${kind.toLowerCase()}s`,
}));
/** The list of each kind has the remaining rows. */
const MAX_ROWS_PER_KIND = 100;
const SELECT = [
  'status',
  'spec.replicas',
  'spec.completions',
  'spec.schedule',
  'spec.suspend',
  'spec.paused',
  'spec.template.spec.containers.image',
  'spec.jobTemplate.spec.template.spec.containers.image',
];

/** @type {Column<Workload>[]} */
const COLUMNS = [
  { label: 'Name', cell: rowLink },
  { label: 'Kind', className: 'optional muted', cell: (row) => row.kind },
  { label: 'Namespace', className: 'optional muted', cell: (row) => row.namespace },
  { label: 'Status', cell: statusCell },
  { label: 'Pods', cell: progress },
  {
    label: 'Images',
    className: 'optional',
    cell: ({ object }) =>
      h(
        'code',
        null,
        containersOf(object)
          .map(({ image }) => image)
          .join(', '),
      ),
  },
  { label: 'Age', className: 'number optional', cell: (row) => age(row.time * 1000) },
];

/** @param {PageContext} context */
export default function workloadsPage({ signal }) {
  const query = {
    namespace: getQuery('ns'),
    search: getQuery('q'),
    sort: 'HEALTH',
    limit: MAX_ROWS_PER_KIND,
    select: SELECT,
  };
  const sources = KINDS.map((kind) => ({
    ...kind,
    ...adjustable(watchTable, { resource: kind.resource, ...query }, signal),
  }));
  const selected = new Live(KINDS.find(({ resource }) => resource === getQuery('kind'))?.resource ?? '');

  /** @param {string} q */
  function filter(q) {
    setQuery({ q });
    for (const { change } of sources) change({ search: q });
  }

  /** @param {string} kind */
  function selectKind(kind) {
    setQuery({ kind });
    selected.set(kind);
  }

  const choices = [
    { value: '', label: 'All' },
    ...KINDS.map(({ kind, resource }) => ({ value: resource, label: `${kind}s` })),
  ];
  return h(
    'div',
    { class: 'page' },
    pageHeader({ title: 'Workloads' }),
    toolbar(
      searchField('Filter by name, label or image', getQuery('q'), filter),
      segmented('Kind', choices, selected.value ?? '', selectKind),
    ),
    card(
      { flush: true },
      region([selected, ...sources.map(({ live }) => live)], signal, () =>
        workloadTable(sources.filter(({ resource }) => !selected.value || resource === selected.value)),
      ),
    ),
  );
}

/** @param {Source[]} sources */
function workloadTable(sources) {
  if (sources.some(({ live }) => live.loading)) return loadingState();
  const failed = sources.flatMap(({ kind, live: { error } }) => (error ? [{ kind, error }] : []));
  if (failed.length === sources.length) return errorState(failed[0].error);
  const rows = sources
    .flatMap(({ resource, kind, live }) => live.value?.rows.map((row) => ({ ...row, resource, kind })) ?? [])
    .sort(worstFirst);
  return [
    rows.length > 0
      ? table({
          label: 'Workloads',
          columns: COLUMNS,
          rows,
          key: (row) => `${row.resource}/${row.namespace}/${row.name}`,
        })
      : sources.some(({ live }) => live.value?.total)
        ? noMatches()
        : noWorkloads(),
    sources.map(
      ({ resource, kind, live: { value } }) =>
        value && truncationNote(value.rows.length, value.matched, `${kind}s`, listUrl(resource, { q: getQuery('q') })),
    ),
    failed.map(({ kind, error }) => h('p', { class: 'card-note' }, `${kind}s are not shown: ${error.message}`)),
  ];
}

function noWorkloads() {
  const action = h('a', { class: 'button', href: listUrl('create') }, 'Create from a manifest');
  return emptyState({
    icon: 'workload',
    title: 'No workloads',
    text: `There are none ${inNamespace(getQuery('ns'))}.`,
    action,
  });
}

/** @param {Workload} workload */
function statusCell(workload) {
  const { label, tone } = workloadState(workload.resource, workload);
  return h('span', { title: workload.message }, status(label, tone));
}

/** @param {Workload} workload */
function progress({ resource, name, health, object }) {
  if (resource === 'cronjobs') return h('code', { class: 'muted' }, object.spec?.schedule);
  const counts = replicaCounts(resource, object);
  const [done, total] = counts
    ? [counts.ready, counts.desired]
    : [object.status?.succeeded ?? 0, object.spec?.completions ?? 1];
  const missing = Math.max(0, total - done);
  return h(
    'span',
    { class: 'meter' },
    progressBar(
      `Pods of ${name}`,
      [
        { value: done, tone: counts ? 'ok' : 'neutral' },
        { value: counts ? missing : 0, tone: HEALTH[health].tone, pending: true },
      ],
      total,
    ),
    h('span', { class: 'meter-text' }, `${done}/${total}`),
  );
}
