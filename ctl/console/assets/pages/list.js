// The table of any kind.

import { findResource, pluralName } from '../lib/catalog.js';
import { h } from '../lib/dom.js';
import { formatCount } from '../lib/format.js';
import { HEALTH } from '../lib/health.js';
import { bind, region } from '../lib/live.js';
import { getQuery, setQuery } from '../lib/router.js';
import { listUrl } from '../lib/urls.js';
import { status } from '../ui/badge.js';
import { searchField } from '../ui/controls.js';
import { card, pageHeader, toolbar } from '../ui/layout.js';
import { liveTable, rowCount } from '../ui/live-table.js';
import { errorState } from '../ui/states.js';

/** @import { Health, Table, TableView } from '../api-types.js' */
/** @import { PageContext } from '../lib/router.js' */

const HEALTH_STATES = /** @type {Health[]} */ (Object.keys(HEALTH));

/** @param {PageContext} context */
export default function listPage({ params, signal }) {
  const resource = findResource(params.resource);
  if (!resource) return errorState({ code: 'not-found', message: `This cluster has no kind ${params.resource}.` });
  const { element, table, setView } = liveTable(
    {
      resource,
      query: { namespace: resource.namespaced ? getQuery('ns') : '' },
      view: viewFromUrl(),
      onSort: ({ sort, descending }) => setQuery({ sort, order: descending ? 'descending' : '' }),
    },
    signal,
  );

  /** @param {Record<string, string>} changes */
  function filter(changes) {
    setQuery(changes);
    setView(viewFromUrl());
  }

  return h(
    'div',
    { class: 'page fill' },
    pageHeader({
      title: pluralName(resource),
      crumbs: resource.custom ? [{ label: 'All kinds', href: listUrl('kinds') }, { label: resource.group }] : undefined,
      badges: bind(h('span', { class: 'muted row-count' }), [table], signal, () => rowCount(table.value)),
    }),
    toolbar(
      searchField('Filter by name, label or value', getQuery('q'), (q) => filter({ q })),
      region([table], signal, () => table.value && healthFilter(table.value, (health) => filter({ health }))),
    ),
    card({ flush: true }, element),
  );
}

/** @returns {TableView} */
function viewFromUrl() {
  const health = HEALTH_STATES.find((state) => state === getQuery('health'));
  return {
    search: getQuery('q'),
    health: health && [health],
    sort: getQuery('sort') || undefined,
    descending: getQuery('order') === 'descending',
  };
}

/**
 * Toggle buttons with the number of rows in each state. They are absent while every row is healthy.
 * @param {Table} table
 * @param {(health: string) => void} onChange
 */
function healthFilter({ counts, total }, onChange) {
  const selected = getQuery('health');
  if (counts.ok === total && !selected) return null;
  return HEALTH_STATES.filter((state) => counts[state] > 0 || state === selected).map((state) =>
    h(
      'button',
      {
        key: state,
        type: 'button',
        class: 'button',
        'aria-pressed': String(state === selected),
        onclick: () => onChange(state === selected ? '' : state),
      },
      status(HEALTH[state].label, HEALTH[state].tone),
      h('span', { class: 'muted' }, formatCount(counts[state] ?? 0)),
    ),
  );
}
