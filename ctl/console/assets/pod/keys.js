// Translates key presses to the input of an xterm ("PC-Style Function Keys" in xterm's ctlseqs).

const ESCAPE = '\x1b';

const PLAIN_KEYS = new Map(Object.entries({ Enter: '\r', Backspace: '\x7f', Tab: '\t', Escape: ESCAPE }));
/** The final characters of CSI or SS3 sequences. */
const LETTER_KEYS = new Map(
  Object.entries({
    ArrowUp: 'A',
    ArrowDown: 'B',
    ArrowRight: 'C',
    ArrowLeft: 'D',
    Home: 'H',
    End: 'F',
    F1: 'P',
    F2: 'Q',
    F3: 'R',
    F4: 'S',
  }),
);
/** The parameters of sequences that end with a tilde. F11 and F12 stay with the browser. */
const NUMBER_KEYS = new Map(
  Object.entries({ Insert: 2, Delete: 3, PageUp: 5, PageDown: 6, F5: 15, F6: 17, F7: 18, F8: 19, F9: 20, F10: 21 }),
);

/**
 * Returns the input for a key, or nothing if the browser handles the key. Printable characters arrive as `input` events instead, which
 * also covers dead keys and input methods.
 * @param {KeyboardEvent} event
 * @param {boolean} applicationCursor
 * @param {boolean} isMac
 */
export function encodeKey(event, applicationCursor, isMac) {
  const { key, ctrlKey, altKey, shiftKey } = event;
  // Shift+Tab leaves the terminal. Shift+Insert and Ctrl+Shift+V paste.
  const isReserved = shiftKey && (key === 'Tab' || key === 'Insert' || (ctrlKey && /^[a-z]$/i.test(key)));
  if (isReserved || event.metaKey || event.isComposing || event.getModifierState('AltGraph')) return undefined;

  const modifiers = 1 + Number(shiftKey) + 2 * Number(altKey) + 4 * Number(ctrlKey);
  const letter = LETTER_KEYS.get(key);
  if (letter && modifiers > 1) return `${ESCAPE}[1;${modifiers}${letter}`;
  if (letter) return `${ESCAPE}${applicationCursor || key.startsWith('F') ? 'O' : '['}${letter}`;
  const number = NUMBER_KEYS.get(key);
  if (number) return `${ESCAPE}[${number}${modifiers > 1 ? `;${modifiers}` : ''}~`;

  const prefix = altKey ? ESCAPE : '';
  if (PLAIN_KEYS.has(key)) return prefix + PLAIN_KEYS.get(key);
  if (ctrlKey && /^[ @-_a-z]$/.test(key)) return prefix + String.fromCharCode(key.charCodeAt(0) & 0x1f);
  // On a Mac, Option selects a character, as AltGr does: Option+7 is `|` in the German layout.
  return altKey && !isMac && !ctrlKey && /^[!-~]$/.test(key) ? prefix + key : undefined;
}
