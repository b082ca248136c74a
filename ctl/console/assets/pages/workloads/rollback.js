// An automatic or requested rollback, and the evidence for the failure.

import { getFailureLogs } from '../../api.js';
import { h } from '../../lib/dom.js';
import { Live, region, reloaded } from '../../lib/live.js';
import { denial } from '../../lib/permissions.js';
import { age, status } from '../../ui/badge.js';
import { card, facts } from '../../ui/layout.js';
import { inlineCode } from '../../ui/states.js';
import { isRolledBack, rolloutButton, rolloutOf } from './rollout-status.js';

/** @import { FailureLog } from '../../api-types.js' */
/** @import { Subject } from '../../object/page.js' */
/** @import { Failure } from './rollout-status.js' */

/**
 * @param {Subject} subject
 * @param {AbortSignal} signal
 */
export function rollbackCard(subject, signal) {
  const denied = denial({ ...subject.ref, verb: 'patch' });
  const logs = failureLogs(subject, signal);
  return region([subject.changes, denied, logs], signal, () => {
    const rollout = rolloutOf(subject);
    const failure = rollout?.failures?.findLast(({ revision }) => revision === rollout.revision);
    if (!rollout || !failure || !isRolledBack(rollout)) return null;
    return card(
      {
        title: 'Rollback',
        note: `Revision ${rollout.stableRevisionNumber} runs until the template changes or you retry`,
        actions: rolloutButton('Retry', subject, rollout, denied.value),
      },
      failureEvidence(failure, logs),
    );
  });
}

/**
 * Follows the log lines of a workload's failed rollouts. They are read only if the failures or the phase change.
 * @param {Subject} subject
 * @param {AbortSignal} signal
 */
export function failureLogs(subject, signal) {
  const identify = () => JSON.stringify([rolloutOf(subject)?.phase, rolloutOf(subject)?.failures]);
  const state = new Live(identify());
  subject.changes.subscribe(() => state.value !== identify() && state.set(identify()), signal);
  return reloaded(async () => (rolloutOf(subject)?.failures ? getFailureLogs(subject.ref) : []), state, signal);
}

/**
 * @param {Failure} failure
 * @param {Live<FailureLog[]>} logs
 */
export function failureEvidence({ revision, revisionNumber, time, reason, message = '', pod, container }, logs) {
  const seconds = Math.floor(Date.parse(time) / 1000);
  const text = logs.value?.find((log) => log.revision === revision && log.time === seconds)?.text;
  const excerpt = text
    ? h('pre', { class: 'log-excerpt', role: 'group', 'aria-label': 'Last log lines', tabindex: 0 }, text.trimEnd())
    : pod && logs.error && h('span', { class: 'muted' }, logs.error.message);
  return facts([
    ['Failed', [`Revision ${revisionNumber}, `, age(time), ' ago']],
    ['Reason', status(reason, 'error')],
    ['Message', message && inlineCode(message)],
    ['Pod', pod && `${pod}${container ? `, container ${container}` : ''}`],
    ['Last log lines', excerpt],
  ]);
}
