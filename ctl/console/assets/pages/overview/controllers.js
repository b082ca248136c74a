// The Raft members: their roles and their replication lag.

import { getMembers } from '../../api.js';
import { h } from '../../lib/dom.js';
import { countOf, formatCount } from '../../lib/format.js';
import { polled, region } from '../../lib/live.js';
import { badge, status } from '../../ui/badge.js';
import { card } from '../../ui/layout.js';
import { whenLoaded } from '../../ui/states.js';
import { table } from '../../ui/table.js';

/** @import { Member } from '../../api-types.js' */
/** @import { Column } from '../../ui/table.js' */

const ROLE_TONES = /** @type {const} */ ({ leader: 'ok', follower: 'ok', learner: 'warning', unreachable: 'error' });

/** @type {Column<Member>[]} */
const COLUMNS = [
  { label: 'Name', cell: ({ name, nearlyFull }) => [name, nearlyFull && [' ', badge('disk nearly full', 'error')]] },
  { label: 'Role', cell: ({ role }) => status(role === 'leader' ? h('strong', null, role) : role, ROLE_TONES[role]) },
  { label: 'Address', className: 'optional muted', cell: ({ address }) => address },
  {
    label: 'Applied',
    className: 'number optional',
    cell: ({ role, appliedIndex }) => (role === 'unreachable' ? '–' : formatCount(appliedIndex)),
  },
  {
    label: 'Lag',
    className: 'number',
    cell: ({ role, lag }) => (lag === null || role === 'leader' ? '–' : countOf(lag, 'entry', 'entries')),
  },
];

/** @param {AbortSignal} signal */
export function controllersCard(signal) {
  const cluster = polled(getMembers, signal);
  return region([cluster], signal, () =>
    card(
      {
        title: 'Controllers',
        note: cluster.value && (cluster.error ? 'Last known state' : describeQuorum(cluster.value.members)),
        flush: true,
      },
      whenLoaded(cluster, ({ members }) =>
        table({ label: 'Controllers', columns: COLUMNS, rows: members, key: ({ name }) => name }),
      ),
    ),
  );
}

/** @param {Member[]} members */
function describeQuorum(members) {
  const leader = members.find(({ role }) => role === 'leader');
  const reachable = members.filter(({ role }) => role !== 'unreachable').length;
  return `${reachable} of ${members.length} reachable · ${leader ? `term ${leader.term}` : 'no leader'}`;
}
