// The events of a namespace or the cluster.

import { h } from '../lib/dom.js';
import { getQuery, setQuery } from '../lib/router.js';
import { searchField, segmented } from '../ui/controls.js';
import { eventList } from '../ui/event-list.js';
import { card, pageHeader, toolbar } from '../ui/layout.js';

/** @import { TableView } from '../api-types.js' */
/** @import { PageContext } from '../lib/router.js' */

const TYPES = [
  { value: '', label: 'All' },
  { value: 'warning', label: 'Warnings' },
];

/** @param {PageContext} context */
export default function eventsPage({ signal }) {
  const { element, setView } = eventList({ namespace: getQuery('ns') }, viewFromUrl(), signal);

  /** @param {Record<string, string>} changes */
  function filter(changes) {
    setQuery(changes);
    setView(viewFromUrl());
  }

  return h(
    'div',
    { class: 'page' },
    pageHeader({ title: 'Events' }),
    toolbar(
      searchField('Filter events', getQuery('q'), (q) => filter({ q })),
      segmented('Type', TYPES, getQuery('type'), (type) => filter({ type })),
    ),
    card({ flush: true }, element),
  );
}

/** @returns {TableView} */
function viewFromUrl() {
  return { search: getQuery('q'), health: getQuery('type') === 'warning' ? ['error'] : undefined };
}
