// A dialog with a text field and a list of matches. It follows the WAI-ARIA combobox pattern.

import { h, uniqueId } from '../lib/dom.js';
import { bind, Live } from '../lib/live.js';
import { childController } from '../lib/router.js';
import { openDialog } from '../ui/dialog.js';
import { icon } from '../ui/icons.js';

/** @import { IconName } from '../ui/icons.js' */
/** @typedef {{ label: string, detail?: string, icon: IconName, choose: () => void }} Option */

/**
 * @param {string} label
 * @param {(text: string, show: (options: Option[]) => void, signal: AbortSignal) => void} search May call `show` repeatedly, until the
 *   signal aborts at the next keystroke.
 */
export function openPicker(label, search) {
  const open = new AbortController();
  let searching = childController(open.signal);
  const options = new Live(/** @type {Option[]} */ ([]));
  /** The option that the user moved to. It stays selected when more results arrive. */
  let selectedKey = '';
  const list = h('ul', { id: uniqueId(), role: 'listbox', 'aria-label': label });
  const input = h('input', {
    role: 'combobox',
    'aria-label': label,
    'aria-expanded': 'true',
    'aria-controls': list.id,
    placeholder: label,
    spellcheck: 'false',
    autocomplete: 'off',
    oninput,
    onkeydown,
  });

  const selectedIndex = () => Math.max(0, options.value?.findIndex((option) => keyOf(option) === selectedKey) ?? 0);

  function oninput() {
    searching.abort();
    searching = childController(open.signal);
    selectedKey = '';
    search(input.value.trim(), (found) => options.set(found), searching.signal);
  }

  /** @param {KeyboardEvent} event */
  function onkeydown(event) {
    const found = options.value ?? [];
    const step = { ArrowDown: 1, ArrowUp: -1, Enter: 0 }[event.key];
    if (step === undefined || found.length === 0 || event.isComposing) return;
    event.preventDefault();
    const index = (selectedIndex() + step + found.length) % found.length;
    if (step === 0) return choose(found[index]);
    selectedKey = keyOf(found[index]);
    options.notify();
    list.children[index]?.scrollIntoView({ block: 'nearest' });
  }

  /** @param {Option} option */
  function choose(option) {
    dialog.close();
    option.choose();
  }

  oninput();
  bind(list, [options], open.signal, () => {
    const selected = selectedIndex();
    input.setAttribute('aria-activedescendant', `${list.id}-${selected}`);
    if (options.value?.length === 0) return h('li', { class: 'card-note', role: 'presentation' }, 'No matches');
    return options.value?.map((option, index) =>
      h(
        'li',
        {
          id: `${list.id}-${index}`,
          role: 'option',
          'aria-selected': String(index === selected),
          onclick: () => choose(option),
        },
        icon(option.icon),
        h('span', null, option.label),
        h('span', { class: 'muted' }, option.detail),
      ),
    );
  });
  const dialog = openDialog(
    { label, className: 'picker' },
    h('header', null, icon('search'), input, h('kbd', null, 'Esc')),
    list,
  );
  dialog.addEventListener('close', () => open.abort());
}

/** @param {Option} option */
function keyOf({ label, detail }) {
  return `${label} ${detail}`;
}
