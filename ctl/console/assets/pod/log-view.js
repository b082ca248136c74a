// Shows the last lines of a log. New lines are appended, so a selection and the scroll position survive.

import { h } from '../lib/dom.js';

/** Older lines are dropped, which bounds the size of the DOM. */
export const LINES_MAX = 5000;
/** The rest of a longer line is dropped. */
const LINE_LENGTH_MAX = 16384;
/** Further matches in one line are not highlighted. */
const MARKS_MAX = 20;
/** Within this distance of the end, the view follows new lines. */
const FOLLOW_MARGIN_PX = 8;

/** Escape sequences (ECMA-48, 5.4), other control characters except tabs, and the characters that reorder text. */
// eslint-disable-next-line no-control-regex
const UNPRINTABLE = /\x1b\[[0-?]*[ -/]*[@-~]|[\x00-\x08\x0b-\x1f\x7f-\x9f\u202a-\u202e\u2066-\u2069]/g;

const TIME_FORMAT = new Intl.DateTimeFormat('en-GB', {
  hour: '2-digit',
  minute: '2-digit',
  second: '2-digit',
  fractionalSecondDigits: 3,
});

/** @typedef {{ time: string, text: string, element?: HTMLElement }} Line */

export class LogView {
  element = h('div', {
    class: 'log',
    role: 'log',
    'aria-label': 'Log',
    'aria-live': 'off',
    tabindex: 0,
    onscroll: () => this.#scrolled(),
  });
  isFollowing = true;
  /** @type {Line[]} */
  #lines = [];
  /** The number of lines at the end of `#lines` that are not drawn yet. */
  #undrawn = 0;
  /** The last line, while it has no line break. */
  #partial = '';
  /** @type {RegExp | undefined} */
  #pattern;
  #frame = 0;
  #scrollTop = 0;
  #onChange;

  /**
   * @param {string} search
   * @param {() => void} onChange Called when a count or `isFollowing` has changed.
   */
  constructor(search, onChange) {
    this.#onChange = onChange;
    this.setSearch(search);
  }

  get total() {
    return this.#lines.length;
  }

  get matches() {
    return this.element.childElementCount;
  }

  /** Returns all retained lines with their timestamps. */
  text() {
    return this.#lines.map(({ time, text }) => `${time} ${text}\n`).join('');
  }

  clear() {
    this.#lines = [];
    this.#partial = '';
    this.#redraw();
  }

  /** @param {string} chunk */
  append(chunk) {
    if (!chunk) return;
    if (this.#partial) {
      this.#lines.pop()?.element?.remove();
      this.#undrawn = Math.max(0, this.#undrawn - 1);
    }
    const texts = (this.#partial + chunk).split('\n');
    this.#partial = (texts.pop() ?? '').slice(0, LINE_LENGTH_MAX + 1);
    if (this.#partial) texts.push(this.#partial);
    const added = texts.slice(-LINES_MAX).map(parseLine);
    this.#lines.push(...added);
    for (const line of this.#lines.splice(0, Math.max(0, this.total - LINES_MAX))) line.element?.remove();
    this.#undrawn = Math.min(this.#undrawn + added.length, this.total);
    if (!this.#frame) this.#frame = requestAnimationFrame(() => this.#draw());
  }

  /** @param {string} search Shows only the lines that contain this text. Case is ignored. */
  setSearch(search) {
    this.#pattern = search ? new RegExp(`(${search.replace(/[\\^$.*+?()[\]{}|]/g, '\\$&')})`, 'i') : undefined;
    this.#redraw();
  }

  /** @param {boolean} isFollowing */
  setFollowing(isFollowing) {
    this.isFollowing = isFollowing;
    this.#draw();
  }

  #redraw() {
    this.element.replaceChildren();
    this.#undrawn = this.total;
    this.#draw();
  }

  #draw() {
    this.#frame = 0;
    for (const line of this.#lines.slice(this.total - this.#undrawn)) {
      line.element = this.#pattern?.test(line.text) === false ? undefined : renderLine(line, this.#pattern);
      if (line.element) this.element.append(line.element);
    }
    this.#undrawn = 0;
    if (this.isFollowing) this.element.scrollTop = this.element.scrollHeight;
    this.#scrollTop = this.element.scrollTop;
    this.#onChange();
  }

  /** Scrolling up stops following, and scrolling down to the end resumes it. */
  #scrolled() {
    const { scrollTop, scrollHeight, clientHeight } = this.element;
    const isAtEnd = scrollHeight - scrollTop - clientHeight < FOLLOW_MARGIN_PX;
    if (scrollTop < this.#scrollTop && !isAtEnd) this.isFollowing = false;
    if (scrollTop > this.#scrollTop && isAtEnd) this.isFollowing = true;
    this.#scrollTop = scrollTop;
    this.#onChange();
  }
}

/**
 * @param {string} line
 * @returns {Line}
 */
function parseLine(line) {
  const [time] = line.split(' ', 1);
  const text = line.slice(time.length + 1, LINE_LENGTH_MAX).replace(UNPRINTABLE, '');
  return { time, text: line.length > LINE_LENGTH_MAX ? `${text}…` : text };
}

/**
 * @param {Line} line
 * @param {RegExp | undefined} pattern
 */
function renderLine({ time, text }, pattern) {
  const parts = pattern ? text.split(pattern, 2 * MARKS_MAX) : [];
  const marked = parts.map((part, index) => (index % 2 ? h('mark', null, part) : part));
  const date = Date.parse(time);
  return h(
    'div',
    null,
    h('time', { title: time }, !Number.isNaN(date) && TIME_FORMAT.format(date)),
    h('span', null, marked, text.slice(parts.join('').length)),
  );
}
