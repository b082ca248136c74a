// A table for a few rows. Long lists use `live-table.js`.

import { classes, h } from '../lib/dom.js';
import { formatCount } from '../lib/format.js';

/** @import { Child } from '../lib/dom.js' */

/**
 * @template Row
 * @typedef {object} Column
 * @property {string} label
 * @property {(row: Row) => Child} cell
 * @property {string} [className] `number` aligns right, `wrap` allows several lines, and `optional` hides the column in a narrow window.
 */

/**
 * @template Row
 * @param {{ label: string, columns: Column<Row>[], rows: Row[], key?: (row: Row) => string, className?: string }} options
 */
export function table({ label, columns, rows, key, className }) {
  return h(
    'div',
    { class: 'table-scroll' },
    h(
      'table',
      { class: classes('table', className), 'aria-label': label },
      h(
        'thead',
        null,
        h(
          'tr',
          null,
          columns.map((column) => h('th', { scope: 'col', class: column.className }, column.label)),
        ),
      ),
      h(
        'tbody',
        null,
        rows.map((row) =>
          h(
            'tr',
            { key: key?.(row) },
            columns.map((column) => h('td', { class: column.className }, column.cell(row))),
          ),
        ),
      ),
    ),
  );
}

/**
 * Links to the complete list if a view shows only a part of it.
 * @param {number} shown
 * @param {number} total
 * @param {string} noun
 * @param {string} url
 */
export function truncationNote(shown, total, noun, url) {
  return (
    total > shown &&
    h(
      'p',
      { class: 'card-note' },
      `Showing ${formatCount(shown)} of ${formatCount(total)} ${noun}. `,
      h('a', { href: url }, 'Show all'),
    )
  );
}
