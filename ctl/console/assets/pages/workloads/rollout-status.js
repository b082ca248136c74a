// `status.rollout` of a workload with a canary or automatic rollback, and the requests that control it.

import { controlRollout } from '../../api.js';
import { h } from '../../lib/dom.js';
import { button } from '../../ui/controls.js';
import { confirmAction } from '../../ui/dialog.js';
import { toast } from '../../ui/toast.js';

/** @import { RolloutAction } from '../../api-types.js' */
/** @import { Subject } from '../../object/page.js' */
/** @import { ButtonOptions } from '../../ui/controls.js' */

/**
 * proto/schema/rollout.proto describes the fields. Zero values are omitted.
 *
 * @typedef {object} Rollout
 * @property {string} phase
 * @property {string} revision
 * @property {number} revisionNumber
 * @property {string} [stableRevision]
 * @property {number} [stableRevisionNumber]
 * @property {string} [request]
 * @property {Canary} [canary]
 * @property {Failure[]} [failures]
 *
 * @typedef {{ replicas?: number, availableReplicas?: number, availableSince?: string, promoteAt?: string, traffic?: Traffic }} Canary
 * @typedef {Partial<Record<'canaryRequests' | 'canaryErrors' | 'stableRequests' | 'stableErrors', number>>} Traffic
 * @typedef {{ revision: string, revisionNumber: number, time: string, reason: string, message?: string, pod?: string, container?: string }} Failure
 */

/** @type {Record<RolloutAction, Pick<ButtonOptions, 'icon' | 'variant'> & { verb: string, effect: string }>} */
const ACTIONS = {
  Promote: { icon: 'check', variant: 'primary', verb: 'Promoting', effect: 'The remaining pods are replaced now.' },
  Abort: {
    icon: 'undo',
    variant: 'danger',
    verb: 'Aborting',
    effect: 'Its pods are replaced with pods of the stable revision.',
  },
  Retry: { icon: 'restart', verb: 'Retrying', effect: 'The revision that failed is rolled out again.' },
};

/**
 * @param {Subject} subject
 * @returns {Rollout | undefined}
 */
export function rolloutOf({ resource, item }) {
  return resource.rollsOut ? item.object.status?.rollout : undefined;
}

/**
 * Whether the stable revision runs instead of the template.
 * @param {Rollout} rollout
 */
export function isRolledBack({ phase }) {
  return phase === 'RollingBack' || phase === 'RolledBack';
}

/**
 * @param {RolloutAction} action
 * @param {Subject} subject
 * @param {Rollout} rollout The request applies only to its revision, even if the dialog stays open.
 * @param {string | undefined} denied
 */
export function rolloutButton(action, { ref }, { revision, revisionNumber, request }, denied) {
  const { icon, variant, verb, effect } = ACTIONS[action];
  const target = `revision ${revisionNumber} of ${ref.name}`;
  const onClick = async () => {
    const confirmed = await confirmAction({
      title: `${action} ${target}?`,
      body: h('p', null, effect),
      confirmLabel: action,
      danger: variant === 'danger',
      action: () => controlRollout(ref, action, revision),
    });
    if (confirmed) toast(`${verb} ${target}`);
  };
  const disabledReason = denied || (request && `The request "${request}" has not been executed yet.`);
  return button(action, { icon, variant, disabledReason, onClick });
}
