// Events, newest first.

import { watchTable } from '../api.js';
import { h } from '../lib/dom.js';
import { formatCount } from '../lib/format.js';
import { adjustable, region } from '../lib/live.js';
import { subjectLink } from '../lib/urls.js';
import { age, status } from './badge.js';
import { emptyState, loadingState, noMatches, whenLoaded } from './states.js';
import { table } from './table.js';

/** @import { Query, Row, Table, TableView } from '../api-types.js' */
/** @import { Column } from './table.js' */

/** Messages wrap, so the rows differ in height and cannot be windowed. A filter finds the older events. */
const MAX_EVENTS = 200;

/** @type {Column<Row>[]} */
const OBJECT_COLUMNS = [
  {
    label: 'Object',
    cell: ({ owner, namespace, object }) => subjectLink(owner, namespace, object.involvedObject?.apiVersion),
  },
  { label: 'Namespace', className: 'optional muted', cell: ({ object }) => object.involvedObject?.namespace },
];

/**
 * @param {Omit<Query, 'resource'>} query With `fields`, the list is about one object and does not name it in each row.
 * @param {TableView} view
 * @param {AbortSignal} signal
 */
export function eventList(query, view, signal) {
  const select = ['involvedObject', 'reason', 'message', 'count'];
  const { live: events, change: setView } = adjustable(
    watchTable,
    { resource: 'events', ...query, ...view, sort: 'LAST SEEN', limit: MAX_EVENTS, select },
    signal,
  );
  return {
    setView,
    element: region([events], signal, () => whenLoaded(events, (value) => render(value, !query.fields))),
  };
}

/**
 * @param {Table} events
 * @param {boolean} showObject
 */
function render({ rows, matched, total, complete }, showObject) {
  if (matched === 0 && !complete) return loadingState();
  if (total === 0) return emptyState({ icon: 'event', title: 'No events', text: 'Events expire after an hour.' });
  if (matched === 0) return noMatches();
  /** @type {Column<Row>[]} */
  const columns = [
    { label: 'Reason', cell: (row) => status(row.object.reason, row.health === 'error' ? 'warning' : 'neutral') },
    ...(showObject ? OBJECT_COLUMNS : []),
    { label: 'Message', className: 'wrap', cell: (row) => row.object.message },
    { label: 'Count', className: 'number optional', cell: (row) => formatCount(row.object.count ?? 1) },
    { label: 'Last seen', className: 'number', cell: (row) => age(row.time * 1000) },
  ];
  return [
    table({ label: 'Events', className: 'events', columns, rows, key: (row) => `${row.namespace}/${row.name}` }),
    matched > rows.length &&
      h('p', { class: 'card-note' }, `These are the newest ${rows.length} of ${formatCount(matched)} events.`),
  ];
}
