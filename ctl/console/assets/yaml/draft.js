// Edits a manifest: a dry run reports errors at their line, and a diff precedes every write.

import { ApiError, apply, preview } from '../api.js';
import { guardUnsaved, mayLeave } from '../lib/router.js';
import { badge } from '../ui/badge.js';
import { button } from '../ui/controls.js';
import { confirmAction } from '../ui/dialog.js';
import { diffView } from '../ui/diff.js';
import { card, notice } from '../ui/layout.js';
import { toast } from '../ui/toast.js';
import { yamlEditor } from './editor.js';

/** @import { Applied, Draft } from '../api-types.js' */

/**
 * @typedef {object} DraftOptions
 * @property {string} title
 * @property {string} note
 * @property {Draft} draft
 * @property {(applied: Applied) => void} onApplied
 * @property {() => void} [onCancel]
 */

/**
 * @param {DraftOptions} options
 * @param {AbortSignal} signal
 */
export function draftEditor({ title, note, draft, onApplied, onCancel }, signal) {
  const editor = yamlEditor(draft.yaml);
  let saved = editor.input.value;
  let reviewing = false;
  guardUnsaved(() => editor.input.value !== saved, signal);

  async function review() {
    if (reviewing) return;
    reviewing = true;
    try {
      const edited = { ...draft, yaml: editor.input.value };
      const planned = await preview(edited);
      editor.showProblems([]);
      if (signal.aborted) return;
      if (planned.results.every(({ outcome }) => outcome === 'unchanged'))
        return toast('There are no changes to apply.', 'neutral');
      const body = describePlan(planned);
      if (
        !(await confirmAction({
          title: 'Apply these changes?',
          body,
          confirmLabel: 'Apply',
          wide: true,
          action: () => apply(edited),
        }))
      )
        return;
      saved = editor.input.value;
      toast('Applied the changes');
      onApplied(planned);
    } catch (error) {
      if (!(error instanceof ApiError)) throw error;
      editor.showProblems(
        error.problems.length > 0 ? error.problems : [{ line: 0, column: 0, path: '', message: error.message }],
      );
    } finally {
      reviewing = false;
    }
  }

  editor.input.addEventListener('keydown', (event) => {
    if (event.key === 'Enter' && (event.ctrlKey || event.metaKey)) review();
  });
  requestAnimationFrame(() => editor.input.focus({ preventScroll: true }));
  const actions = [
    onCancel && button('Cancel', { onClick: () => mayLeave() && onCancel() }),
    button('Review changes', { variant: 'primary', onClick: review }),
  ];
  return card({ title, note, actions, flush: true }, editor.element);
}

/** @param {Applied} planned */
function describePlan({ results, warnings }) {
  return [
    warnings.map(({ line, message }) => notice('warning', line > 0 && `Line ${line}: `, message)),
    results.map(({ resource, namespace, name, outcome, diff }) =>
      card(
        {
          title: `${resource}/${name}`,
          note: namespace,
          actions: badge(outcome, outcome === 'unchanged' ? 'neutral' : 'info'),
          flush: true,
        },
        diffView(diff),
      ),
    ),
  ];
}
