// The ConfigMaps and Secrets that are part of a workload's revisions (`bulkhead.io/config-rollout`).

import { h } from '../../lib/dom.js';
import { region } from '../../lib/live.js';
import { subjectLink } from '../../lib/urls.js';
import { status } from '../../ui/badge.js';
import { card } from '../../ui/layout.js';
import { table } from '../../ui/table.js';

/** @import { Subject } from '../../object/page.js' */
/** @typedef {{ kind: string, name: string, currentVersion?: string, latestVersion?: string }} Source */

/**
 * @param {Subject} subject
 * @param {AbortSignal} signal
 */
export function configurationCard(subject, signal) {
  return region([subject.changes], signal, () => {
    /** @type {{ sources?: Source[], message?: string }} */
    const { sources = [], message } = subject.item.object.status?.config ?? {};
    if (sources.length === 0) return null;
    return card(
      { title: 'Configuration', note: message || 'A change of these objects starts a rollout', flush: true },
      table({
        label: 'Configuration',
        rows: sources,
        columns: [
          { label: 'Object', cell: ({ kind, name }) => subjectLink(`${kind}/${name}`, subject.ref.namespace) },
          { label: 'State', className: 'wrap', cell: sourceState },
          { label: 'In use', cell: ({ currentVersion }) => h('code', null, currentVersion) },
          { label: 'Latest', className: 'optional', cell: ({ latestVersion }) => h('code', null, latestVersion) },
        ],
      }),
    );
  });
}

/** @param {Source} source */
function sourceState({ kind, currentVersion, latestVersion }) {
  if (!currentVersion) return status('Not copied', 'warning');
  if (currentVersion === latestVersion) return status('Up to date', 'ok');
  const explanation = `The pods use earlier values until the ${kind} or the pod template changes.`;
  return [status('Pinned', 'warning'), h('span', { class: 'subtitle' }, explanation)];
}
