// The History tab: the author and content of each change, as in `ctl history`, and `ctl undo`.

import { diffHistory, getHistory, undo } from '../api.js';
import { h } from '../lib/dom.js';
import { Live, region, reloaded } from '../lib/live.js';
import { denial } from '../lib/permissions.js';
import { button } from '../ui/controls.js';
import { confirmAction } from '../ui/dialog.js';
import { diffView } from '../ui/diff.js';
import { card } from '../ui/layout.js';
import { emptyState, whenLoaded } from '../ui/states.js';
import { toast } from '../ui/toast.js';
import { revisionSelection, timeline } from './timeline.js';

/** @import { Change, Ref } from '../api-types.js' */
/** @import { Subject } from './page.js' */

/**
 * @param {Subject} subject
 * @param {AbortSignal} signal
 */
export function historyTab({ ref, changes }, signal) {
  const history = reloaded(() => getHistory(ref), changes, signal);
  const selection = revisionSelection();
  const denied = denial({ verb: 'update', ...ref });
  /** @type {Map<number, Live<string>>} */
  const diffs = new Map();

  /**
   * @param {number} from
   * @param {number} to
   */
  function diffOf(from, to) {
    let diff = diffs.get(to);
    if (!diff) {
      diffs.set(to, (diff = new Live()));
      diff.subscribe(() => selection.notify(), signal);
      const { next, error } = diff.observer(signal);
      diffHistory(ref, from, to).then(next, error);
    }
    return diff;
  }

  /** @param {Change[]} entries */
  function render(entries) {
    const newest = entries.at(-1);
    if (!newest) return noHistory();
    const entry = entries.find(({ revision }) => revision === selection.value) ?? newest;
    const previous = entries[entries.indexOf(entry) - 1]?.revision ?? 0;
    const restore =
      entry !== newest &&
      entry.what !== 'deleted' &&
      button('Restore this revision', {
        icon: 'undo',
        disabledReason: denied.value,
        onClick: () => confirmRestore(ref, newest.revision, entry.revision),
      });
    const detail = card(
      { title: `Revision ${entry.revision}`, note: describeAuthor(entry), actions: restore, flush: true },
      whenLoaded(diffOf(previous, entry.revision), diffView),
    );
    const listed = entries.map((change) => ({
      id: change.revision,
      time: change.time,
      title: describeAuthor(change),
      detail: change.paths.join(', ') || change.what,
    }));
    return timeline(listed, entry.revision, selection, detail);
  }

  return region([history, selection, denied], signal, () =>
    history.error?.code === 'not-found' ? noHistory() : whenLoaded(history, render),
  );
}

function noHistory() {
  return card(
    {},
    emptyState({ icon: 'clock', title: 'No history', text: 'The cluster has no recorded changes of this object.' }),
  );
}

/** @param {Change} change */
function describeAuthor({ verb, what, actor }) {
  return `${verb || what}${actor && ` by ${actor}`}`;
}

/**
 * @param {Ref} ref
 * @param {number} current
 * @param {number} revision
 */
async function confirmRestore(ref, current, revision) {
  const diff = await diffHistory(ref, current, revision);
  const restored = await confirmAction({
    title: `Restore revision ${revision} of ${ref.name}?`,
    body: [h('p', null, 'This reverts every later change:'), card({ flush: true }, diffView(diff))],
    confirmLabel: 'Restore',
    wide: true,
    action: () => undo(ref, revision),
  });
  if (restored) toast(`Restored revision ${revision} of ${ref.name}`);
}
