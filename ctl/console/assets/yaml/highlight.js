// Highlights block-style YAML line by line. It only chooses colours: `ctl ui` does the parsing.

import { h } from '../lib/dom.js';

/** @typedef {{ text: string, plain: boolean }} Line A plain line, such as a line of a block scalar, is not highlighted. */

/** Longer documents and lines stay plain, which bounds the work per keystroke. */
const MAX_HIGHLIGHTED_LINES = 3000;
const MAX_HIGHLIGHTED_LENGTH = 500;

const ENTRY = /^( *(?:- +)*)(?:("(?:[^"\\]|\\.)*"|'[^']*'|[^\s#"'{[][^#]*?)(:(?: +|$)))?(.*)$/s;
const VALUE = /^("(?:[^"\\]|\\.)*"|'[^']*'|.*?)((?:^|\s+)#.*)?$/s;
const BLOCK_SCALAR = /^[|>][-+\d]*$/;
const CONSTANT = /^(?:true|false|null|~|-?\d+(?:\.\d+)?|\{\}|\[\])$/;

/**
 * @param {string} yaml
 * @returns {Line[]}
 */
export function splitLines(yaml) {
  // The indentation of the key that opened the current block scalar.
  let blockIndent = Infinity;
  return yaml.split('\n').map((text, index) => {
    const indent = text.search(/\S/);
    if (indent < 0 || indent > blockIndent) return { text, plain: true };
    blockIndent = Infinity;
    if (index >= MAX_HIGHLIGHTED_LINES || text.length > MAX_HIGHLIGHTED_LENGTH) return { text, plain: true };
    const { prefix, key, value } = parseLine(text);
    if (BLOCK_SCALAR.test(value.trim())) blockIndent = key ? prefix.length : indent;
    return { text, plain: false };
  });
}

/** @param {Line} line */
export function highlightLine({ text, plain }) {
  if (plain) return h('div', { class: 'line' }, text);
  const { prefix, key, colon, value, comment } = parseLine(text);
  return h(
    'div',
    { class: 'line' },
    prefix,
    key && h('span', { class: 'yaml-key' }, key),
    colon,
    CONSTANT.test(value) ? h('span', { class: 'yaml-constant' }, value) : value,
    comment && h('span', { class: 'muted' }, comment),
  );
}

/**
 * A read-only document with line numbers.
 * @param {string} yaml
 */
export function yamlView(yaml) {
  return h(
    'div',
    { class: 'code numbered', tabindex: 0, role: 'group', 'aria-label': 'YAML' },
    h('div', null, splitLines(yaml.trimEnd()).map(highlightLine)),
  );
}

/** @param {string} text */
function parseLine(text) {
  const [, prefix = '', key = '', colon = '', rest = ''] = ENTRY.exec(text) ?? [];
  const [, value = '', comment = ''] = VALUE.exec(rest) ?? [];
  return { prefix, key, colon, value, comment };
}
