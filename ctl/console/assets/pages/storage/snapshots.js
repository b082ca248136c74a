// The Snapshots tab of a claim or a BackupRepository: `ctl volume list`.

import { getSnapshots } from '../../api.js';
import { h } from '../../lib/dom.js';
import { countOf, formatBytes } from '../../lib/format.js';
import { Live, region, reloaded } from '../../lib/live.js';
import { age } from '../../ui/badge.js';
import { button } from '../../ui/controls.js';
import { card } from '../../ui/layout.js';
import { emptyState, whenLoaded } from '../../ui/states.js';
import { table } from '../../ui/table.js';
import { SHARED_NAMESPACE } from './repositories.js';

/** @import { Snapshots } from '../../api-types.js' */
/** @import { Subject } from '../../object/page.js' */

/**
 * A node reads the list from the repository, so the tab does not poll.
 * @param {Subject} subject
 * @param {AbortSignal} signal
 */
export function snapshotsTab({ ref: { resource, namespace, name } }, signal) {
  const isClaim = resource === 'persistentvolumeclaims';
  const query = isClaim
    ? { namespace, claim: name }
    : { namespace: namespace === SHARED_NAMESPACE ? '' : namespace, repository: name };
  const refresh = new Live();
  const snapshots = reloaded(() => getSnapshots(query), refresh, signal);
  const actions = button('Refresh', { icon: 'restart', onClick: () => refresh.notify() });
  return card(
    { title: 'Snapshots', note: isClaim && 'In the default repository', actions, flush: true },
    region([snapshots], signal, () => whenLoaded(snapshots, snapshotTable)),
  );
}

/** @param {Snapshots} snapshots */
function snapshotTable({ newest, total }) {
  if (total === 0) return emptyState({ icon: 'storage', title: 'No snapshots', text: 'Each backup adds one.' });
  return [
    table({
      label: 'Snapshots',
      rows: newest,
      columns: [
        { label: 'ID', cell: ({ id }) => h('code', null, id) },
        { label: 'Claim', cell: ({ namespace, claim }) => `${namespace}/${claim}` },
        { label: 'Tag', className: 'optional', cell: ({ tag }) => tag },
        { label: 'Size', className: 'number', cell: ({ bytes }) => formatBytes(bytes) },
        { label: 'Age', className: 'number', cell: ({ time }) => age(time * 1000) },
      ],
    }),
    total > newest.length &&
      h('p', { class: 'card-note' }, `Showing the newest ${newest.length} of ${countOf(total, 'snapshot')}.`),
  ];
}
