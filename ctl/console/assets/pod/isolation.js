// The Isolation tab: the operations that isolation has stopped, and each layer as requested and as the kernel reports it.

import { inspect, why } from '../api.js';
import { h } from '../lib/dom.js';
import { countOf } from '../lib/format.js';
import { polled, region, reloaded } from '../lib/live.js';
import { age, badge, status } from '../ui/badge.js';
import { button } from '../ui/controls.js';
import { card, notice, stack } from '../ui/layout.js';
import { reasonList } from '../ui/reasons.js';
import { emptyState, whenLoaded } from '../ui/states.js';
import { table } from '../ui/table.js';
import { listContainers } from './containers.js';

/** @import { Finding, Isolation, Reason } from '../api-types.js' */
/** @import { Live } from '../lib/live.js' */
/** @import { Subject } from '../object/page.js' */

/**
 * @param {Subject} subject
 * @param {AbortSignal} signal
 */
export function isolationTab(subject, signal) {
  // Findings come from `why`, because `inspect` needs a running container and a stopped program often has none.
  const reasons = polled(() => why(subject.ref), signal);
  const inspection = reloaded(() => inspect(subject.ref), subject.changes, signal);
  const refresh = () =>
    button('Read again', { icon: 'restart', variant: 'quiet', onClick: () => subject.changes.notify() });
  return stack(
    region([reasons, inspection, subject.changes], signal, () => {
      const findings = (reasons.value ?? []).flatMap(({ finding }) => finding ?? []);
      const isRunning = listContainers(subject.item.object).some((container) => container.status.state?.running);
      const text = 'The layers are read from the kernel while a container runs.';
      const containers = inspection.error ? undefined : inspection.value?.containers;
      return [
        findingsCard(reasons, subject.ref.namespace),
        isRunning
          ? (containers?.map((container) => layersCard(container, findings, refresh())) ??
            card(
              {},
              whenLoaded(inspection, () => null),
            ))
          : card({}, emptyState({ icon: 'shield', title: 'No running container', text })),
      ];
    }),
  );
}

/**
 * @param {Live<Reason[]>} reasons
 * @param {string} namespace
 */
function findingsCard({ value, error }, namespace) {
  if (!value) return error && notice('warning', `Denials cannot be read: ${error.message}`);
  const found = value.filter(({ finding }) => finding);
  if (found.length === 0)
    return notice('ok', 'There is no evidence that an isolation layer has stopped a program in this pod.');
  return card({ title: 'Stopped by isolation', note: countOf(found.length, 'finding') }, reasonList(found, namespace));
}

/**
 * @param {Isolation} isolation
 * @param {Finding[]} findings
 * @param {Node} actions
 */
function layersCard({ container, pid, time, rows }, findings, actions) {
  const weak = rows.filter(({ isolated }) => !isolated).length;
  const verdict = weak
    ? badge(`${countOf(weak, 'layer')} weaker than requested`, 'error')
    : badge('As requested', 'ok');
  /** @param {string} layer */
  const hasFinding = (layer) => findings.some((finding) => finding.container === container && finding.layer === layer);
  const note = [verdict, ` pid ${pid}, read `, age(time * 1000), ' ago'];
  return card(
    { title: `Container ${container}`, note, actions, flush: true },
    table({
      label: `Isolation of ${container}`,
      rows,
      columns: [
        {
          label: 'Layer',
          cell: ({ layer }) => [layer, ' ', hasFinding(layer) && badge('stopped a program', 'warning')],
        },
        { label: 'Result', cell: ({ isolated }) => (isolated ? status('Verified', 'ok') : status('Weaker', 'error')) },
        {
          label: 'Requested',
          className: 'wrap',
          cell: ({ expected }) => h('span', { class: 'isolation-value' }, expected),
        },
        {
          label: 'Observed',
          className: 'wrap',
          cell: ({ observed }) => h('span', { class: 'isolation-value' }, observed),
        },
      ],
    }),
  );
}
