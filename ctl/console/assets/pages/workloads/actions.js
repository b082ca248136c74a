// Scale, restart and undo.

import { getRevisions, restart, rollback, scale } from '../../api.js';
import { h } from '../../lib/dom.js';
import { countOf } from '../../lib/format.js';
import { region } from '../../lib/live.js';
import { denial } from '../../lib/permissions.js';
import { button } from '../../ui/controls.js';
import { confirmAction } from '../../ui/dialog.js';
import { facts } from '../../ui/layout.js';
import { toast } from '../../ui/toast.js';

/** @import { Ref, Revision } from '../../api-types.js' */
/** @import { Subject } from '../../object/page.js' */

/**
 * @param {Subject} subject
 * @param {AbortSignal} signal
 */
export function workloadActions(subject, signal) {
  const { ref, resource } = subject;
  const scaleDenied = denial({ ...ref, verb: 'patch', resource: `${ref.resource}/scale` });
  const patchDenied = denial({ ...ref, verb: 'patch' });
  return region([scaleDenied, patchDenied], signal, () => [
    resource.scalable &&
      button('Scale', { icon: 'scale', disabledReason: scaleDenied.value, onClick: () => confirmScale(subject) }),
    resource.rollsOut && [
      button('Restart', { icon: 'restart', disabledReason: patchDenied.value, onClick: () => confirmRestart(ref) }),
      button('Undo', { icon: 'undo', disabledReason: patchDenied.value, onClick: () => undoLastRollout(subject) }),
    ],
  ]);
}

/**
 * @param {Subject} subject
 * @param {Revision} revision
 */
export async function confirmRollback({ ref, item }, { number, images, cause }) {
  const confirmed = await confirmAction({
    title: `Roll ${ref.name} back to revision ${number}?`,
    body: [
      h('p', null, 'The pods are replaced with pods from the template of that revision.'),
      item.object.status?.config &&
        h(
          'p',
          null,
          'They also get its ConfigMap and Secret values, from pinned copies. The shared objects are not changed.',
        ),
      facts([
        ['Images', h('code', null, images.join(', '))],
        ['Change cause', cause],
      ]),
    ],
    confirmLabel: 'Roll back',
    action: () => rollback(ref, number),
  });
  if (confirmed) toast(`Rolling ${ref.name} back to revision ${number}`);
}

/** @param {Subject} subject */
async function undoLastRollout(subject) {
  const { ref } = subject;
  const previous = (await getRevisions(ref)).at(-2);
  if (previous) await confirmRollback(subject, previous);
  else toast(`${ref.name} has no earlier revision.`, 'neutral');
}

/** @param {Subject} subject */
async function confirmScale({ ref, item }) {
  const current = item.object.spec?.replicas ?? 0;
  const input = h('input', {
    class: 'input',
    type: 'number',
    min: 0,
    required: true,
    autofocus: true,
    value: current,
    onfocus: () => input.select(),
  });
  const confirmed = await confirmAction({
    title: `Scale ${ref.name}`,
    body: [
      h('p', null, `It is set to ${countOf(current, 'replica')}. A lower number deletes pods.`),
      h('label', { class: 'field' }, 'Replicas', input),
    ],
    confirmLabel: 'Scale',
    action: () => scale(ref, input.valueAsNumber),
  });
  if (confirmed) toast(`Scaled ${ref.name} to ${countOf(input.valueAsNumber, 'replica')}`);
}

/** @param {Ref} ref */
async function confirmRestart(ref) {
  const body = h('p', null, 'Every pod is replaced, following the update strategy.');
  const confirmed = await confirmAction({
    title: `Restart ${ref.name}?`,
    body,
    confirmLabel: 'Restart',
    action: () => restart(ref),
  });
  if (confirmed) toast(`Restarting ${ref.name}`);
}
