// Draws the rows of a terminal that `ctl ui` emulates, and collects the user's input.

import { classes, h } from '../lib/dom.js';
import { isMac } from '../lib/platform.js';
import { encodeKey } from './keys.js';

/** @import { Screen, Span, TerminalInput } from '../api-types.js' */

/** The text whose size determines the size of a cell. It is long because widths are fractional. */
const RULER = 'W'.repeat(50);
/** The pause after which a resize is sent. Full-screen programs redraw after each one. */
const RESIZE_DELAY_MS = 80;

export class ScreenView {
  #rows = h('div', { class: 'terminal-rows' });
  #ruler = h('div', { class: 'terminal-ruler', 'aria-hidden': 'true' }, RULER);
  /** Receives the keys. Unlike a plain element, a text area supports paste, input methods and virtual keyboards. */
  #input = h('textarea', {
    class: 'terminal-input',
    'aria-label': 'Terminal input',
    autocapitalize: 'off',
    autocomplete: 'off',
    spellcheck: 'false',
    disabled: true,
  });
  element = h(
    'div',
    { class: 'terminal', role: 'group', 'aria-label': 'Terminal', tabindex: -1 },
    this.#ruler,
    this.#rows,
    this.#input,
  );
  /** @type {((input: TerminalInput) => void) | undefined} */
  #send;
  #modes = { applicationCursor: false, alternate: false };
  /** Wheel movement that has not yet added up to a line. */
  #wheelLines = 0;

  /** @param {AbortSignal} signal */
  constructor(signal) {
    this.element.addEventListener('keydown', (event) => this.#press(event));
    this.element.addEventListener('wheel', (event) => this.#wheel(event), { passive: false });
    this.element.addEventListener('paste', (event) => {
      event.preventDefault();
      this.#send?.({ paste: event.clipboardData?.getData('text/plain') ?? '' });
    });
    // Moving the focus would clear a selection before the user has copied it.
    this.element.addEventListener('click', () => getSelection()?.isCollapsed && this.#input.focus());
    this.#input.addEventListener(
      'input',
      (event) => (event instanceof InputEvent && event.isComposing) || this.#flushInput(),
    );
    this.#input.addEventListener('compositionend', () => this.#flushInput());

    let timer = 0;
    const observer = new ResizeObserver(() => {
      clearTimeout(timer);
      timer = setTimeout(() => this.element.isConnected && this.#send?.({ resize: this.size() }), RESIZE_DELAY_MS);
    });
    observer.observe(this.#rows);
    signal.addEventListener('abort', () => observer.disconnect());
  }

  /** Returns the number of cells that fit. */
  size() {
    const ruler = this.#ruler.getBoundingClientRect();
    return {
      columns: Math.floor(this.#rows.clientWidth / (ruler.width / RULER.length)),
      rows: Math.floor(this.#rows.clientHeight / ruler.height),
    };
  }

  /** @param {(input: TerminalInput) => void} send */
  connect(send) {
    this.#send = send;
    this.#rows.replaceChildren();
    this.#input.disabled = false;
    this.#input.focus();
  }

  /** Keeps the last screen visible. */
  disconnect() {
    this.#send = undefined;
    this.#input.disabled = true;
  }

  /** @param {Screen} screen */
  draw(screen) {
    this.#modes = screen;
    while (this.#rows.childElementCount > screen.rows) this.#rows.lastChild?.remove();
    while (this.#rows.childElementCount < screen.rows) this.#rows.append(h('div'));
    for (const [row, spans] of screen.changed) this.#rows.children[row].replaceChildren(...spans.map(renderSpan));
  }

  #flushInput() {
    if (this.#input.value) this.#send?.({ keys: this.#input.value });
    this.#input.value = '';
  }

  /** @param {KeyboardEvent} event */
  #press(event) {
    const isCopy = (event.ctrlKey || event.metaKey) && event.key.toLowerCase() === 'c' && !getSelection()?.isCollapsed;
    if (!this.#send || isCopy || ['Control', 'Meta', 'Shift', 'Alt'].includes(event.key)) return;
    const pages = event.shiftKey && { PageUp: 1, PageDown: -1 }[event.key];
    const keys = encodeKey(event, this.#modes.applicationCursor, isMac());
    if (pages) this.#send({ scroll: pages * (this.size().rows - 1) });
    else if (keys) this.#send({ keys });
    if (pages || keys) event.preventDefault();
    this.#input.focus();
  }

  /** @param {WheelEvent} event */
  #wheel(event) {
    if (!this.#send || event.ctrlKey) return;
    event.preventDefault();
    this.#wheelLines +=
      event.deltaMode === WheelEvent.DOM_DELTA_PIXEL ? event.deltaY / this.#ruler.offsetHeight : event.deltaY;
    const lines = Math.trunc(this.#wheelLines);
    this.#wheelLines -= lines;
    if (!lines) return;
    // As in xterm's alternate scroll mode, a full-screen program receives cursor keys.
    const arrow = `\x1b${this.#modes.applicationCursor ? 'O' : '['}${lines < 0 ? 'A' : 'B'}`;
    this.#send(this.#modes.alternate ? { keys: arrow.repeat(Math.abs(lines)) } : { scroll: -lines });
  }
}

/** @param {Span} span */
function renderSpan({ text, cells, foreground, background, styles }) {
  /** @type {Record<string, string>} */
  const style = { width: `${cells}ch` };
  if (foreground !== null) style['--foreground'] = toCssColour(foreground);
  if (background !== null) style['--background'] = toCssColour(background);
  return h('span', { class: classes(...styles.map((name) => `terminal-${name}`)), style }, text);
}

/**
 * xterm's palette has 16 named colours, a 6×6×6 cube and 24 greys.
 * @param {number | string} colour
 */
function toCssColour(colour) {
  if (typeof colour === 'string') return colour;
  if (colour < 16) return `var(--ansi-${colour})`;
  /** @param {number} step */
  const level = (step) => (Math.floor((colour - 16) / step) % 6) * 40;
  const channels =
    colour < 232 ? [36, 6, 1].map((step) => level(step) && level(step) + 55) : Array(3).fill(8 + (colour - 232) * 10);
  return `rgb(${channels.join(' ')})`;
}
