// The page of a pod.

import { h } from '../lib/dom.js';
import { objectPage } from '../object/page.js';
import { objectLink } from '../lib/urls.js';
import { age } from '../ui/badge.js';
import { isolationTab } from './isolation.js';
import { logsTab } from './logs.js';
import { overviewTab } from './overview.js';
import { terminalTab } from './terminal.js';
import { usageTab } from './usage.js';

/** @import { Item } from '../api-types.js' */
/** @import { PageContext } from '../lib/router.js' */

/** @param {PageContext} context */
export default function podPage(context) {
  /** @type {Node | undefined} */
  let terminal;
  return objectPage(context, {
    resource: 'pods',
    summary,
    tabs: (subject) => [
      { id: 'overview', label: 'Overview', render: (signal) => overviewTab(subject, signal) },
      { id: 'logs', label: 'Logs', render: (signal) => logsTab(subject, signal) },
      // A session continues while the user looks at another tab.
      { id: 'terminal', label: 'Terminal', render: () => (terminal ??= terminalTab(subject, context.signal)) },
      { id: 'usage', label: 'Usage', render: (signal) => usageTab(subject, signal) },
      { id: 'isolation', label: 'Isolation', render: (signal) => isolationTab(subject, signal) },
    ],
  });
}

/** @param {Item} item */
function summary({ node, time, object }) {
  const address = object.status?.podIP;
  return h(
    'span',
    null,
    node ? ['On ', objectLink({ resource: 'nodes', name: node })] : 'Not scheduled',
    address && ` · ${address}`,
    ' · created ',
    age(time * 1000),
    ' ago',
  );
}
