// Tabs whose selection is the `tab` parameter of the URL. They follow the WAI-ARIA tabs pattern with automatic activation.

import { h, uniqueId } from '../lib/dom.js';
import { childController, getQuery, mayLeave, setQuery } from '../lib/router.js';

/**
 * @typedef {object} Tab
 * @property {string} id
 * @property {string} label
 * @property {(signal: AbortSignal) => Node} render Called on each selection. The signal aborts when the user leaves the tab.
 */

/**
 * Creates the tab list and its panel. The element keeps its own state, so create it once per page.
 * @param {Tab[]} list The first tab is the default.
 * @param {AbortSignal} signal
 */
export function tabs(list, signal) {
  const panel = h('div', { id: uniqueId(), class: 'tab-panel', role: 'tabpanel' });
  const buttons = list.map((tab, index) =>
    h(
      'button',
      { id: uniqueId(), type: 'button', role: 'tab', 'aria-controls': panel.id, onclick: () => choose(index) },
      tab.label,
    ),
  );
  let selected = Math.max(
    0,
    list.findIndex((tab) => tab.id === getQuery('tab')),
  );
  /** @type {AbortController | undefined} */
  let current;

  function show() {
    current?.abort();
    current = childController(signal);
    for (const [index, button] of buttons.entries()) {
      button.ariaSelected = String(index === selected);
      button.tabIndex = index === selected ? 0 : -1;
    }
    panel.setAttribute('aria-labelledby', buttons[selected].id);
    panel.replaceChildren(list[selected].render(current.signal));
  }

  /** @param {number} index */
  function choose(index) {
    if (index === selected || !mayLeave()) return;
    selected = index;
    setQuery({ tab: index ? list[index].id : '' }, 'push');
    buttons[index].focus();
    show();
  }

  /** @param {KeyboardEvent} event */
  function onkeydown(event) {
    const target = { ArrowLeft: selected - 1, ArrowRight: selected + 1, Home: 0, End: -1 }[event.key];
    if (target === undefined) return;
    event.preventDefault();
    choose((target + list.length) % list.length);
  }

  show();
  return h('div', { class: 'tabs' }, h('div', { role: 'tablist', onkeydown }, buttons), panel);
}
