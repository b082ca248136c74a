// Cordon, uncordon and drain.

import { cordon, drain } from '../../api.js';
import { h, update } from '../../lib/dom.js';
import { countOf } from '../../lib/format.js';
import { denial } from '../../lib/permissions.js';
import { progressBar } from '../../ui/badge.js';
import { button, checkbox } from '../../ui/controls.js';
import { confirmAction } from '../../ui/dialog.js';
import { toast } from '../../ui/toast.js';

/** @import { DrainOptions, DrainProgress, Item } from '../../api-types.js' */

export function nodeDenials() {
  const patch = { verb: 'patch', resource: 'nodes' };
  return { cordon: denial(patch), drain: denial(patch, { verb: 'create', resource: 'pods/eviction' }) };
}

/**
 * @param {Item} node
 * @param {ReturnType<typeof nodeDenials>} denied
 */
export function nodeButtons({ name, object }, denied) {
  return [
    object.spec?.unschedulable
      ? button('Uncordon', { icon: 'play', disabledReason: denied.cordon.value, onClick: () => uncordon(name) })
      : button('Cordon', { icon: 'block', disabledReason: denied.cordon.value, onClick: () => confirmCordon(name) }),
    button('Drain', { icon: 'drain', disabledReason: denied.drain.value, onClick: () => confirmDrain(name) }),
  ];
}

/** @param {string} name */
async function uncordon(name) {
  await cordon(name, false);
  toast(`Uncordoned ${name}`);
}

/** @param {string} name */
async function confirmCordon(name) {
  const body = h('p', null, 'No new pods are scheduled on the node. Its current pods keep running.');
  if (await confirmAction({ title: `Cordon ${name}?`, body, confirmLabel: 'Cordon', action: () => cordon(name, true) }))
    toast(`Cordoned ${name}`);
}

/** @param {string} node */
async function confirmDrain(node) {
  /** @type {DrainOptions} */
  const options = { node };
  const progress = h('div', { class: 'drain-progress', role: 'status' });
  const running = new AbortController();
  let started = false;
  const action = () =>
    new Promise((resolve, error) => {
      started = true;
      drain(options, {
        next: (value) => update(progress, describeProgress(value)),
        done: () => resolve(undefined),
        error,
        signal: running.signal,
      });
    });
  const body = [
    h(
      'p',
      null,
      'The node is cordoned and its pods are evicted, as far as their PodDisruptionBudgets allow. DaemonSet pods keep running.',
    ),
    checkbox(
      'Also evict pods without a controller. They are not recreated.',
      false,
      (checked) => (options.force = checked),
    ),
    checkbox(
      'Also evict pods with emptyDir volumes. Their data is lost.',
      false,
      (checked) => (options.deleteEmptyDirData = checked),
    ),
    progress,
  ];
  const drained = await confirmAction({ title: `Drain ${node}?`, body, confirmLabel: 'Drain', danger: true, action });
  running.abort();
  if (drained) toast(`Drained ${node}`);
  else if (started)
    toast(`The drain of ${node} is incomplete. Uncordon the node if it should receive pods again.`, 'warning');
}

/** @param {DrainProgress} progress */
function describeProgress({ total, evicted, note }) {
  return [
    progressBar('Evicted pods', [{ value: evicted, tone: 'info' }], total),
    h('p', null, `${evicted} of ${countOf(total, 'pod')} evicted`, h('span', { class: 'subtitle' }, note)),
  ];
}
