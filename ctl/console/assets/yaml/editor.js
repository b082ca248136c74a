// A YAML editor: a transparent <textarea> over highlighted lines. The browser provides selection, undo and input methods.

import { h, update } from '../lib/dom.js';
import { highlightLine, splitLines } from './highlight.js';

/** @import { Problem } from '../api-types.js' */
/** @import { Line } from './highlight.js' */

/** @param {string} text */
export function yamlEditor(text) {
  const backdrop = h('div', { 'aria-hidden': 'true' });
  const input = h('textarea', {
    'aria-label': 'YAML',
    wrap: 'off',
    spellcheck: 'false',
    autocapitalize: 'off',
    autocomplete: 'off',
    oninput: highlight,
    onkeydown: keepIndent,
  });
  const problemList = h('ul', { class: 'problem-list', role: 'alert' });
  /** @type {Line[]} */
  let shown = [];

  /** Replaces only the lines between the unchanged start and the unchanged end. */
  function highlight() {
    const lines = splitLines(input.value);
    const common = Math.min(lines.length, shown.length);
    let [start, end] = [0, 0];
    while (start < common && sameLine(lines[start], shown[start])) start++;
    while (start + end < common && sameLine(lines[lines.length - 1 - end], shown[shown.length - 1 - end])) end++;
    const elements = [...backdrop.children];
    for (const element of elements.slice(start, shown.length - end)) element.remove();
    const following = elements[shown.length - end] ?? null;
    for (const line of lines.slice(start, lines.length - end)) backdrop.insertBefore(highlightLine(line), following);
    shown = lines;
    // The surrounding element scrolls. The textarea scrolls only in the moment before the backdrop has grown.
    input.scrollTo(0, 0);
  }

  /** @param {KeyboardEvent} event */
  function keepIndent(event) {
    if (event.key !== 'Enter' || event.ctrlKey || event.metaKey || event.isComposing) return;
    const before = input.value.slice(0, input.selectionStart);
    const indent = /^ *(?:- +)?/.exec(before.slice(before.lastIndexOf('\n') + 1))?.[0].length ?? 0;
    // `execCommand` is the only way to insert text that keeps the undo history.
    if (document.execCommand('insertText', false, `\n${' '.repeat(indent)}`)) event.preventDefault();
  }

  /** @param {Problem} problem */
  function moveTo({ line, column }) {
    const position = shown.slice(0, line - 1).reduce((sum, { text }) => sum + text.length + 1, Math.max(0, column - 1));
    input.focus({ preventScroll: true });
    input.setSelectionRange(position, position);
    backdrop.children[line - 1]?.scrollIntoView({ block: 'center' });
  }

  /**
   * Marks the lines of the problems, lists them, and moves the caret to the first one.
   * @param {Problem[]} problems
   */
  function showProblems(problems) {
    for (const element of backdrop.querySelectorAll('[data-problem]')) element.removeAttribute('data-problem');
    for (const { line, path, message } of problems) {
      backdrop.children[line - 1]?.setAttribute('data-problem', path ? `${path}: ${message}` : message);
    }
    update(
      problemList,
      problems.map((problem) =>
        h(
          'li',
          null,
          problem.line > 0 && h('button', { type: 'button', onclick: () => moveTo(problem) }, `Line ${problem.line}`),
          h('span', null, problem.path && [h('code', null, problem.path), ' '], problem.message),
        ),
      ),
    );
    if (problems[0]?.line > 0) moveTo(problems[0]);
  }

  input.value = text;
  input.setSelectionRange(0, 0);
  highlight();
  const element = h(
    'div',
    null,
    problemList,
    h('div', { class: 'code numbered editor' }, h('div', null, backdrop, input)),
  );
  return { element, input, showProblems };
}

/**
 * @param {Line} a
 * @param {Line} b
 */
function sameLine(a, b) {
  return a.text === b.text && a.plain === b.plain;
}
