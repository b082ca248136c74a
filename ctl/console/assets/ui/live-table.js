// The table of `ctl get` for any kind. The server filters and sorts, and only the rows near the viewport exist in the page.

import { watchTable } from '../api.js';
import { pluralName } from '../lib/catalog.js';
import { h } from '../lib/dom.js';
import { formatCount } from '../lib/format.js';
import { adjustable, bind } from '../lib/live.js';
import { inNamespace } from '../lib/namespace.js';
import { icon } from './icons.js';
import { emptyState, loadingState, noMatches, whenLoaded } from './states.js';
import { tableColumns } from './table-columns.js';

/** @import { Query, Resource, Table, TableView } from '../api-types.js' */
/** @import { TableColumn } from './table-columns.js' */

/** Equal to `--row-height`. */
const ROW_HEIGHT = 36;
/** The window starts at a multiple of this, so that scrolling does not reopen the watch for every row. */
const WINDOW_STEP = 20;
/** The server's limit. */
const MAX_WINDOW = 500;

/**
 * @typedef {object} LiveTableOptions
 * @property {Resource} resource
 * @property {Omit<Query, 'resource'>} [query]
 * @property {TableView} [view] The initial filter and order.
 * @property {string[]} [omit] Columns that the context makes redundant.
 * @property {string} [emptyText]
 * @property {(view: TableView) => void} [onSort]
 */

/**
 * @param {LiveTableOptions} options
 * @param {AbortSignal} signal
 */
export function liveTable({ resource, query = {}, view = {}, omit = [], emptyText, onSort }, signal) {
  const limit = Math.min(Math.ceil(screen.height / ROW_HEIGHT) + 3 * WINDOW_STEP, MAX_WINDOW);
  const { live: table, change } = adjustable(
    watchTable,
    { resource: resource.resource, ...query, ...view, limit },
    signal,
  );
  const element = h('div', { class: 'table-scroll virtual', onscroll: followScroll });
  let offset = 0;

  function followScroll() {
    const wanted = Math.max(0, Math.floor(element.scrollTop / ROW_HEIGHT / WINDOW_STEP) - 1) * WINDOW_STEP;
    if (wanted === offset) return;
    offset = wanted;
    change({ offset });
  }

  /** @param {TableView} changes */
  function setView(changes) {
    view = { ...view, ...changes };
    element.scrollTop = offset = 0;
    change({ ...view, offset });
  }

  /** @param {TableColumn} column */
  function header({ name, label, className }) {
    const sorted = view.sort === name;
    const onclick = () => {
      setView({ sort: name, descending: view.sort === name && !view.descending });
      onSort?.(view);
    };
    return h(
      'th',
      { scope: 'col', class: className, 'aria-sort': sorted && (view.descending ? 'descending' : 'ascending') },
      h('button', { type: 'button', onclick }, label, icon(sorted && view.descending ? 'down' : 'up')),
    );
  }

  /** @param {Table} current */
  function render(current) {
    if (current.matched === 0) {
      return current.complete
        ? noRows(resource, current, emptyText ?? defaultEmptyText(resource, query))
        : loadingState();
    }
    const columns = tableColumns(resource, current, !query.namespace).filter(({ name }) => !omit.includes(name));
    const rows = current.rows.map((row, index) =>
      h(
        'tr',
        { key: `${row.namespace}/${row.name}`, 'aria-rowindex': current.offset + index + 2 },
        columns.map((column) => h('td', { class: column.className }, column.cell(row))),
      ),
    );
    return h(
      'table',
      { class: 'table', 'aria-label': pluralName(resource), 'aria-rowcount': current.matched + 1 },
      h('thead', null, h('tr', { 'aria-rowindex': 1 }, columns.map(header))),
      h(
        'tbody',
        null,
        spacer('above', current.offset),
        rows,
        spacer('below', current.matched - current.offset - rows.length),
      ),
    );
  }

  bind(element, [table], signal, () => whenLoaded(table, render));
  return { element, table, setView };
}

/**
 * Returns `12`, or `3 of 12` with a filter.
 * @param {Table | undefined} table
 */
export function rowCount(table) {
  if (!table?.total) return '';
  const total = formatCount(table.total);
  return `${table.matched < table.total ? `${formatCount(table.matched)} of ` : ''}${total}${table.complete ? '' : ' so far'}`;
}

/**
 * Takes the place of the rows outside of the window.
 * @param {string} key
 * @param {number} rows
 */
function spacer(key, rows) {
  return (
    rows > 0 && h('tr', { key, class: 'spacer', 'aria-hidden': 'true', style: { height: `${rows * ROW_HEIGHT}px` } })
  );
}

/**
 * @param {Resource} resource
 * @param {Table} table
 * @param {string} emptyText
 */
function noRows(resource, table, emptyText) {
  return table.total > 0
    ? noMatches()
    : emptyState({ icon: 'list', title: `No ${pluralName(resource)}`, text: emptyText });
}

/**
 * @param {Resource} resource
 * @param {Omit<Query, 'resource'>} query
 */
function defaultEmptyText(resource, query) {
  return `There is no ${resource.kind} ${resource.namespaced ? inNamespace(query.namespace) : 'in this cluster'}.`;
}
