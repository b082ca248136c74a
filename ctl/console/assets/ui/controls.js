// Buttons and inputs.

import { classes, h } from '../lib/dom.js';
import { icon } from './icons.js';
import { toast } from './toast.js';

/** @import { IconName } from './icons.js' */

/**
 * @typedef {object} ButtonOptions
 * @property {() => unknown} onClick A rejected promise is shown as a toast.
 * @property {IconName} [icon]
 * @property {'primary' | 'danger' | 'quiet'} [variant]
 * @property {boolean} [iconOnly] Uses the label only as the accessible name and tooltip.
 * @property {boolean} [pressed] The state of a toggle button.
 * @property {string} [disabledReason] Disables the button. It stays focusable and shows the reason.
 */

/**
 * @param {string} label
 * @param {ButtonOptions} options
 */
export function button(label, { onClick, icon: iconName, variant, iconOnly, pressed, disabledReason }) {
  const onclick = async () => {
    if (disabledReason) return toast(disabledReason, 'neutral');
    try {
      await onClick();
    } catch (error) {
      toast(error instanceof Error ? error.message : String(error), 'error');
    }
  };
  return h(
    'button',
    {
      type: 'button',
      class: classes('button', variant, iconOnly && 'icon-only'),
      title: disabledReason || (iconOnly && label),
      'aria-label': iconOnly && label,
      'aria-disabled': Boolean(disabledReason) && 'true',
      'aria-pressed': pressed?.toString(),
      onclick,
    },
    iconName && icon(iconName),
    !iconOnly && label,
  );
}

/**
 * A filter field. The `/` key focuses the first one on the page.
 * @param {string} label
 * @param {string} value
 * @param {(value: string) => void} onInput
 */
export function searchField(label, value, onInput) {
  const input = h('input', {
    type: 'search',
    value,
    placeholder: label,
    'aria-label': label,
    spellcheck: 'false',
    autocomplete: 'off',
    oninput: () => onInput(input.value),
  });
  return h('label', { class: 'search-field' }, icon('search'), input, h('kbd', { 'aria-hidden': 'true' }, '/'));
}

/** @typedef {{ value: string, label: string }} Choice */

/**
 * @param {string} label
 * @param {Choice[]} choices
 * @param {string} value
 * @param {(value: string) => void} onChange
 */
export function select(label, choices, value, onChange) {
  const onchange = (/** @type {{ currentTarget: HTMLSelectElement }} */ event) => onChange(event.currentTarget.value);
  return h(
    'select',
    { class: 'select', 'aria-label': label, onchange },
    choices.map((choice) =>
      h('option', { key: choice.value, value: choice.value, selected: choice.value === value }, choice.label),
    ),
  );
}

/**
 * A row of mutually exclusive choices. It keeps its own state, so create it once.
 * @param {string} label
 * @param {Choice[]} choices
 * @param {string} value
 * @param {(value: string) => void} onChange
 */
export function segmented(label, choices, value, onChange) {
  return h(
    'div',
    { class: 'segmented', role: 'radiogroup', 'aria-label': label },
    choices.map((choice) =>
      h(
        'label',
        null,
        h('input', {
          type: 'radio',
          name: label,
          checked: choice.value === value,
          onchange: () => onChange(choice.value),
        }),
        choice.label,
      ),
    ),
  );
}

/**
 * @param {string} label
 * @param {boolean} checked
 * @param {(checked: boolean) => void} onChange
 */
export function checkbox(label, checked, onChange) {
  const onchange = (/** @type {{ currentTarget: HTMLInputElement }} */ event) => onChange(event.currentTarget.checked);
  return h('label', { class: 'checkbox' }, h('input', { type: 'checkbox', checked, onchange }), label);
}

/**
 * @param {string} label
 * @param {() => string} getText
 */
export function copyButton(label, getText) {
  const onClick = async () => {
    await navigator.clipboard.writeText(getText());
    toast('Copied to the clipboard');
  };
  return button(label, { icon: 'copy', variant: 'quiet', iconOnly: true, onClick });
}
