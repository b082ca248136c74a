// Shows a unified diff.

import { h } from '../lib/dom.js';
import { countOf } from '../lib/format.js';

/** Longer diffs are cut, because every line is an element. */
const MAX_LINES = 5000;

/** @param {string} diff */
export function diffView(diff) {
  const all = diff.trimEnd().split('\n');
  // The file headers precede the first hunk. Later lines that start with `---` are deletions.
  const lines = all.slice(all.findIndex((line) => line.startsWith('@@')) + 1);
  if (!diff.trim()) return h('p', { class: 'card-note' }, 'No differences.');
  return h(
    'div',
    { class: 'code diff', tabindex: 0, role: 'group', 'aria-label': 'Differences' },
    h('div', null, lines.slice(0, MAX_LINES).map(diffLine)),
    lines.length > MAX_LINES &&
      h('p', { class: 'card-note' }, `${countOf(lines.length - MAX_LINES, 'more line')} not shown.`),
  );
}

/** @param {string} line */
function diffLine(line) {
  if (line.startsWith('@@')) return h('div', { class: 'hunk' }, '⋯');
  return h(
    line.startsWith('+') ? 'ins' : line.startsWith('-') ? 'del' : 'div',
    null,
    `${line.slice(0, 1)} ${line.slice(1)}`,
  );
}
