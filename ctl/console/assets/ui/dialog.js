// Modal dialogs. The <dialog> element traps the focus, closes on Escape and returns the focus to its opener.

import { h, uniqueId, update } from '../lib/dom.js';
import { notice } from './layout.js';

/** @import { Child, Children } from '../lib/dom.js' */

/**
 * Opens a dialog and removes it from the document when it closes.
 * @param {{ label: string, className?: string }} options
 * @param {Children} children
 */
export function openDialog({ label, className }, ...children) {
  const dialog = h(
    'dialog',
    {
      class: className,
      'aria-label': label,
      onclose: () => dialog.remove(),
      // The content covers the dialog, so only the backdrop has the dialog itself as its target.
      onmousedown: (/** @type {MouseEvent} */ event) => event.target === dialog && dialog.close(),
    },
    children,
  );
  document.body.append(dialog);
  dialog.showModal();
  return dialog;
}

/**
 * @typedef {object} ConfirmOptions
 * @property {string} title
 * @property {Child} body
 * @property {string} confirmLabel
 * @property {() => Promise<unknown>} action If it fails, the dialog stays open and shows the error.
 * @property {boolean} [danger] Colours the button and puts the initial focus on Cancel.
 * @property {boolean} [wide]
 */

/**
 * Asks before running an action.
 * @param {ConfirmOptions} options
 * @returns {Promise<boolean>} Whether the action ran and succeeded.
 */
export function confirmAction({ title, body, confirmLabel, action, danger, wide }) {
  const failure = h('div');
  const submit = h('button', { class: `button ${danger ? 'destructive' : 'primary'}` }, confirmLabel);
  const cancel = h(
    'button',
    { type: 'button', class: 'button', autofocus: danger, onclick: () => dialog.close() },
    'Cancel',
  );

  /** @param {SubmitEvent} event */
  async function onsubmit(event) {
    event.preventDefault();
    if (submit.ariaBusy) return;
    submit.ariaBusy = 'true';
    try {
      await action();
      dialog.close('done');
    } catch (error) {
      update(failure, notice('error', error instanceof Error ? error.message : String(error)));
    }
    submit.ariaBusy = null;
  }

  const description = h('div', { id: uniqueId(), class: 'dialog-body' }, body, failure);
  const dialog = openDialog(
    { label: title, className: wide ? 'wide' : undefined },
    h('form', { onsubmit }, h('h2', null, title), description, h('footer', null, cancel, submit)),
  );
  dialog.setAttribute('aria-describedby', description.id);
  return new Promise((resolve) => dialog.addEventListener('close', () => resolve(dialog.returnValue === 'done')));
}
