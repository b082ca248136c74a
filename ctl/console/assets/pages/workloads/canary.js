// A running canary: its pods, the time until its promotion, and its error rate against the stable pods'.

import { h } from '../../lib/dom.js';
import { countOf, formatCount } from '../../lib/format.js';
import { region } from '../../lib/live.js';
import { denial } from '../../lib/permissions.js';
import { formatShare } from '../../lib/routes.js';
import { timeLeft } from '../../ui/badge.js';
import { card, counters } from '../../ui/layout.js';
import { rolloutButton, rolloutOf } from './rollout-status.js';

/** @import { Subject } from '../../object/page.js' */
/** @import { Counter } from '../../ui/layout.js' */
/** @import { Canary } from './rollout-status.js' */

/**
 * @param {Subject} subject
 * @param {AbortSignal} signal
 */
export function canaryCard(subject, signal) {
  const denied = denial({ ...subject.ref, verb: 'patch' });
  return region([subject.changes, denied], signal, () => {
    const rollout = rolloutOf(subject);
    if (rollout?.phase !== 'Canary') return null;
    const { canary = {}, revisionNumber, stableRevisionNumber } = rollout;
    const { availableReplicas = 0, replicas = 0, traffic = {} } = canary;
    return card(
      {
        title: 'Canary',
        note: `Revision ${revisionNumber}, beside the stable revision ${stableRevisionNumber}`,
        actions: [
          rolloutButton('Abort', subject, rollout, denied.value),
          rolloutButton('Promote', subject, rollout, denied.value),
        ],
      },
      counters([
        ['Canary pods', `${availableReplicas} of ${replicas}`, 'available'],
        promotion(canary, subject.item.object.spec?.paused),
        errorRate('Canary 5xx', traffic.canaryErrors, traffic.canaryRequests),
        errorRate('Stable 5xx', traffic.stableErrors, traffic.stableRequests),
      ]),
    );
  });
}

/**
 * @param {Canary} canary
 * @param {boolean | undefined} paused
 * @returns {Counter}
 */
function promotion({ promoteAt, availableReplicas = 0, replicas = 0 }, paused) {
  if (paused) return ['Promotion', 'Paused', 'resume the rollout first'];
  if (promoteAt) return ['Promotion', ['in ', timeLeft(promoteAt)], 'automatic'];
  if (availableReplicas < replicas) return ['Promotion', 'Waiting', 'for the canary pods'];
  return ['Promotion', 'Manual', 'waits for Promote'];
}

/**
 * @param {string} label
 * @returns {Counter}
 */
function errorRate(label, errors = 0, requests = 0) {
  if (requests === 0) return [label, h('span', { class: 'muted' }, '–'), 'no ingress requests'];
  return [label, formatShare(errors / requests), `${formatCount(errors)} of ${countOf(requests, 'request')}`];
}
