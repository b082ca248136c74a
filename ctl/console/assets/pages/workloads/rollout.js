// The live progress of a rollout.

import { watchObjects } from '../../api.js';
import { h } from '../../lib/dom.js';
import { countOf } from '../../lib/format.js';
import { HEALTH } from '../../lib/health.js';
import { Live, region, watched } from '../../lib/live.js';
import { objectLink } from '../../lib/urls.js';
import { progressBar, status } from '../../ui/badge.js';
import { card, counters } from '../../ui/layout.js';
import { containersOf, PHASE_STATES, podSelector, replicaCounts } from './replicas.js';

/** @import { Item } from '../../api-types.js' */
/** @import { Subject } from '../../object/page.js' */
/** @import { Replicas } from './replicas.js' */

const REVISION = 'deployment.kubernetes.io/revision';

/**
 * @param {Subject} subject
 * @param {AbortSignal} signal
 */
export function rolloutCard(subject, signal) {
  const { resource, namespace, name } = subject.ref;
  const select = ['metadata.annotations', 'spec.replicas', 'spec.template.spec.containers.image', 'status'];
  const replicaSets =
    resource === 'deployments'
      ? watched(
          watchObjects,
          { resource: 'replicasets', namespace, labels: podSelector(subject.item.object), select },
          signal,
        )
      : new Live(/** @type {Item[]} */ ([]));
  return region([subject.changes, replicaSets], signal, () => {
    const counts = replicaCounts(resource, subject.item.object);
    if (!counts) return null;
    const active = (replicaSets.value ?? [])
      .filter(
        ({ owner, object }) => owner === `Deployment/${name}` && (object.spec?.replicas || object.status?.replicas),
      )
      .sort((a, b) => revisionOf(b) - revisionOf(a));
    return card(
      { title: 'Rollout', actions: rolloutStatus(subject.item) },
      h(
        'div',
        { class: 'rollout' },
        replicaCounters(counts),
        active.length > 0
          ? active.map((set) => replicaSetRow(set, counts.desired))
          : podBar(name, counts, counts.desired),
      ),
    );
  });
}

/** @param {Item} workload */
function rolloutStatus({ health, message, object }) {
  if (object.spec?.paused) return status('Paused', 'neutral');
  // These phases have their own sections, with the details.
  const phase = PHASE_STATES[object.status?.rollout?.phase];
  if (phase) return status(phase.label, phase.tone);
  // The message starts with the workload's name, which the page already shows.
  return status(
    message.replace(/^\S+\/\S+: /, '') || (health === 'ok' ? 'Complete' : HEALTH[health].label),
    HEALTH[health].tone,
  );
}

/** @param {Replicas} counts */
function replicaCounters({ desired, current, updated, ready, available }) {
  return counters([
    ['Desired', desired],
    ['Up to date', updated],
    ['Outdated', Math.max(0, current - updated)],
    ['Ready', ready],
    ['Available', available],
  ]);
}

/**
 * @param {Item} set
 * @param {number} desired Of the Deployment, so that all bars have one scale.
 */
function replicaSetRow(set, desired) {
  const counts = replicaCounts('replicasets', set.object);
  return (
    counts &&
    h(
      'div',
      { key: set.name, class: 'rollout-revision' },
      h(
        'div',
        null,
        objectLink({ resource: 'replicasets', ...set }, revisionOf(set) ? `Revision ${revisionOf(set)}` : set.name),
        h(
          'code',
          { class: 'subtitle' },
          containersOf(set.object)
            .map(({ image }) => image)
            .join(', '),
        ),
      ),
      podBar(set.name, counts, desired),
      h('span', { class: 'muted' }, `${counts.ready} of ${countOf(counts.current, 'pod')} ready`),
    )
  );
}

/**
 * @param {string} name
 * @param {Replicas} counts
 * @param {number} total
 */
function podBar(name, { ready, current }, total) {
  return progressBar(
    `Ready pods of ${name}`,
    [
      { value: ready, tone: 'ok' },
      { value: Math.max(0, current - ready), tone: 'warning', pending: true },
    ],
    total,
  );
}

/** @param {Item} set */
function revisionOf({ object }) {
  return Number(object.metadata?.annotations?.[REVISION]) || 0;
}
