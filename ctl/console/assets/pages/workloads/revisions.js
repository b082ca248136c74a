// The Revisions tab: `ctl rollout history`, with the change of the pod template in each revision.

import { getRevisions } from '../../api.js';
import { region, reloaded } from '../../lib/live.js';
import { denial } from '../../lib/permissions.js';
import { revisionSelection, timeline } from '../../object/timeline.js';
import { badge } from '../../ui/badge.js';
import { button } from '../../ui/controls.js';
import { diffView } from '../../ui/diff.js';
import { card, stack } from '../../ui/layout.js';
import { emptyState, whenLoaded } from '../../ui/states.js';
import { confirmRollback } from './actions.js';
import { failureEvidence, failureLogs } from './rollback.js';
import { isRolledBack, rolloutOf } from './rollout-status.js';

/** @import { Subject } from '../../object/page.js' */

/**
 * @param {Subject} subject
 * @param {AbortSignal} signal
 */
export function revisionsTab(subject, signal) {
  const { ref, changes } = subject;
  const logs = failureLogs(subject, signal);
  const revisions = reloaded(() => getRevisions(ref), changes, signal);
  const selection = revisionSelection();
  const denied = denial({ ...ref, verb: 'patch' });
  return region([revisions, selection, denied, logs], signal, () =>
    whenLoaded(revisions, (all) => {
      const newest = all.at(-1);
      if (!newest)
        return card(
          {},
          emptyState({ icon: 'clock', title: 'No revisions', text: 'The first rollout has not started.' }),
        );
      const selected = all.find(({ number }) => number === selection.value) ?? newest;
      const actions =
        selected !== newest &&
        button('Roll back to this revision', {
          icon: 'undo',
          disabledReason: denied.value,
          onClick: () => confirmRollback(subject, selected),
        });
      const rollout = rolloutOf(subject);
      const failureOf = (/** @type {string} */ name) =>
        rollout?.failures?.findLast(({ revision }) => revision === name);
      const failure = failureOf(selected.name);
      const current = rollout && isRolledBack(rollout) ? rollout.stableRevision : newest.name;
      const entries = all.map(({ number, name, time, cause, images }) => ({
        id: number,
        time,
        title: [
          `Revision ${number} `,
          name === current && badge('current', 'info'),
          ' ',
          failureOf(name) && badge('failed', 'error'),
        ],
        detail: cause || images.join(', '),
      }));
      return timeline(
        entries,
        selected.number,
        selection,
        stack(
          failure && card({ title: 'Evidence' }, failureEvidence(failure, logs)),
          card(
            { title: `Revision ${selected.number}`, note: 'Changes to the pod template', actions, flush: true },
            diffView(selected.diff),
          ),
        ),
      );
    }),
  );
}
