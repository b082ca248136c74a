// A list of revisions beside the diff of the selected one. The selection is the `revision` parameter of the URL.

import { h } from '../lib/dom.js';
import { Live } from '../lib/live.js';
import { getQuery, setQuery } from '../lib/router.js';
import { age } from '../ui/badge.js';
import { card } from '../ui/layout.js';

/** @import { Child } from '../lib/dom.js' */
/** @typedef {{ id: number, title: Child, detail: string, time: number }} TimelineEntry */

/** Returns the selected revision. 0 stands for the newest. */
export function revisionSelection() {
  return new Live(Number(getQuery('revision')) || 0);
}

/**
 * @param {TimelineEntry[]} entries Oldest first.
 * @param {number} selected
 * @param {Live<number>} selection
 * @param {Child} detail
 */
export function timeline(entries, selected, selection, detail) {
  const choose = (/** @type {number} */ id) => {
    setQuery({ revision: String(id) });
    selection.set(id);
  };
  const items = entries
    .toReversed()
    .map(({ id, title, detail, time }) =>
      h(
        'li',
        { key: id },
        h(
          'button',
          { type: 'button', class: 'row-link', 'aria-current': id === selected && 'true', onclick: () => choose(id) },
          h('span', { class: 'timeline-title' }, title),
          age(time * 1000),
          h('span', { class: 'subtitle', title: detail }, detail),
        ),
      ),
    );
  return h('div', { class: 'timeline' }, card({ flush: true }, h('ol', { 'aria-label': 'Revisions' }, items)), detail);
}
