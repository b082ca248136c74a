// The Isolation tab: the operations that isolation has stopped, and each layer as requested and as the kernel reports it.

import { inspect, why } from '../api.js';
import { h } from '../lib/dom.js';
import { countOf } from '../lib/format.js';
import { polled, region, reloaded } from '../lib/live.js';
import { age, badge, status } from '../ui/badge.js';
import { button } from '../ui/controls.js';
import { card, notice, stack } from '../ui/layout.js';
import { findingDetails } from '../ui/reasons.js';
import { emptyState, inlineCode, whenLoaded } from '../ui/states.js';
import { table } from '../ui/table.js';
import { listContainers } from './containers.js';

/** @import { Finding, Isolation } from '../api-types.js' */
/** @import { Live } from '../lib/live.js' */
/** @import { Subject } from '../object/page.js' */

/** The layers of findings whose row has another name. */
const ROW_NAMES = new Map([['read-only root', 'root file system']]);

/**
 * @param {Subject} subject
 * @param {AbortSignal} signal
 */
export function isolationTab(subject, signal) {
  // Findings come from `why`, because `inspect` needs a running container and a stopped program often has none.
  const findings = polled(async () => (await why(subject.ref)).flatMap(({ finding }) => finding ?? []), signal);
  const inspection = reloaded(() => inspect(subject.ref), subject.changes, signal);
  const refresh = () =>
    button('Read again', { icon: 'restart', variant: 'quiet', onClick: () => subject.changes.notify() });
  return stack(
    region([findings, inspection, subject.changes], signal, () => {
      const isRunning = listContainers(subject.item.object).some((container) => container.status.state?.running);
      const text = 'The layers are read from the kernel while a container runs.';
      const containers = inspection.error ? undefined : inspection.value?.containers;
      return [
        findingCards(findings),
        isRunning
          ? (containers?.map((container) => layersCard(container, findings.value ?? [], refresh())) ??
            card(
              {},
              whenLoaded(inspection, () => null),
            ))
          : card({}, emptyState({ icon: 'shield', title: 'No running container', text })),
      ];
    }),
  );
}

/** @param {Live<Finding[]>} findings */
function findingCards({ value, error }) {
  if (!value) return error && notice('warning', `Denials cannot be read: ${error.message}`);
  if (value.length === 0)
    return notice('ok', 'There is no evidence that an isolation layer has stopped a program in this pod.');
  return h(
    'div',
    { class: 'findings' },
    value.map((finding) => {
      const note = [
        badge(finding.reason, finding.severity === 'error' ? 'error' : 'warning'),
        ` in the container ${finding.container}`,
      ];
      return card(
        { title: `Restricted by ${finding.layer}`, note },
        h('p', null, inlineCode(finding.summary)),
        findingDetails(finding),
      );
    }),
  );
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
  const hasFinding = (layer) =>
    findings.some(
      (finding) => finding.container === container && (ROW_NAMES.get(finding.layer) ?? finding.layer) === layer,
    );
  const note = [verdict, ` pid ${pid}, read `, age(time * 1000), ' ago'];
  return card(
    { title: `Container ${container}`, note, actions, flush: true },
    table({
      label: `Isolation of ${container}`,
      rows,
      columns: [
        {
          label: 'Layer',
          cell: ({ layer }) => [layer, ' ', hasFinding(layer) && badge('restricted a program', 'warning')],
        },
        { label: 'Result', cell: ({ isolated }) => (isolated ? status('Verified', 'ok') : status('Weaker', 'error')) },
        { label: 'Requested', className: 'wrap', cell: ({ expected }) => layerValue(expected) },
        { label: 'Observed', className: 'wrap', cell: ({ observed }) => layerValue(observed) },
      ],
    }),
  );
}

/** @param {string} text */
function layerValue(text) {
  // The spaces let a list of capabilities wrap between its names.
  return h('span', { class: 'isolation-value' }, text.replace(/,(?=\S)/g, ', '));
}
