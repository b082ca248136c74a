// The page of one workload.

import { watchObjects } from '../../api.js';
import { h } from '../../lib/dom.js';
import { HEALTH } from '../../lib/health.js';
import { region, watched } from '../../lib/live.js';
import { rowLink } from '../../lib/urls.js';
import { conditionsCard, metadataCard, whyCard } from '../../object/cards.js';
import { objectPage } from '../../object/page.js';
import { age, status } from '../../ui/badge.js';
import { card, columns, stack } from '../../ui/layout.js';
import { emptyState, whenLoaded } from '../../ui/states.js';
import { tableCard } from '../../ui/table-card.js';
import { table } from '../../ui/table.js';
import { workloadActions } from './actions.js';
import { canaryCard } from './canary.js';
import { configurationCard } from './configuration.js';
import { containersOf, podSelector, workloadState } from './replicas.js';
import { revisionsTab } from './revisions.js';
import { rollbackCard } from './rollback.js';
import { rolloutCard } from './rollout.js';

/** @import { Item, KubeObject } from '../../api-types.js' */
/** @import { Child } from '../../lib/dom.js' */
/** @import { PageContext } from '../../lib/router.js' */
/** @import { Subject } from '../../object/page.js' */

/** A CronJob's history limits are usually far lower. */
const MAX_JOBS = 50;

/** @param {PageContext} context */
export default function workloadPage(context) {
  return objectPage(context, {
    resource: context.params.resource,
    actions: workloadActions,
    state: (item) => workloadState(context.params.resource, item),
    tabs: (subject) => [
      { id: 'overview', label: 'Overview', render: (signal) => overview(subject, signal) },
      ...(subject.resource.rollsOut
        ? [
            {
              id: 'revisions',
              label: 'Revisions',
              render: (/** @type {AbortSignal} */ signal) => revisionsTab(subject, signal),
            },
          ]
        : []),
    ],
  });
}

/**
 * @param {Subject} subject
 * @param {AbortSignal} signal
 */
function overview(subject, signal) {
  const { resource, namespace } = subject.ref;
  const pods = {
    query: { namespace, labels: podSelector(subject.item.object) },
    emptyText: 'The workload has no pods at the moment.',
  };
  return stack(
    rolloutCard(subject, signal),
    canaryCard(subject, signal),
    rollbackCard(subject, signal),
    whyCard(subject, signal),
    configurationCard(subject, signal),
    resource === 'cronjobs' ? jobsCard(subject, signal) : tableCard('Pods', 'pods', pods, signal),
    region([subject.changes], signal, () =>
      columns(
        metadataCard(subject.item, details(subject.item.object)),
        stack(containersCard(subject.item), conditionsCard(subject.item)),
      ),
    ),
  );
}

/**
 * @param {KubeObject} object
 * @returns {[string, Child][]}
 */
function details(object) {
  const { spec, status: { succeeded = 0, failed, lastScheduleTime } = {} } = object;
  const selector = podSelector(object);
  return [
    ['Strategy', (spec.strategy ?? spec.updateStrategy)?.type],
    [
      'Schedule',
      spec.schedule && [
        h('code', null, spec.schedule),
        spec.timeZone && ` ${spec.timeZone}`,
        spec.suspend && ' (suspended)',
      ],
    ],
    ['Last run', lastScheduleTime && [age(lastScheduleTime), ' ago']],
    [
      'Completions',
      object.kind === 'Job' && `${succeeded} of ${spec.completions ?? 1}${failed ? `, ${failed} failed` : ''}`,
    ],
    ['Selector', selector && h('code', null, selector)],
  ];
}

/** @param {Item} workload */
function containersCard({ object }) {
  const amounts = (/** @type {Record<string, string>} */ resources = {}) =>
    [resources.cpu, resources.memory].filter(Boolean).join(', ') || '–';
  return card(
    { title: 'Containers', flush: true },
    table({
      label: 'Containers',
      rows: containersOf(object),
      columns: [
        { label: 'Name', cell: ({ name }) => name },
        { label: 'Image', className: 'wrap', cell: ({ image }) => h('code', null, image) },
        { label: 'Requests', className: 'optional', cell: ({ resources }) => amounts(resources?.requests) },
        { label: 'Limits', className: 'optional', cell: ({ resources }) => amounts(resources?.limits) },
      ],
    }),
  );
}

/**
 * @param {Subject} subject
 * @param {AbortSignal} signal
 */
function jobsCard({ ref }, signal) {
  const jobs = watched(watchObjects, { resource: 'jobs', namespace: ref.namespace }, signal);
  return card(
    { title: 'Jobs', flush: true },
    region([jobs], signal, () =>
      whenLoaded(jobs, (all) => {
        const rows = all
          .filter(({ owner }) => owner === `CronJob/${ref.name}`)
          .sort((a, b) => b.time - a.time)
          .slice(0, MAX_JOBS);
        if (rows.length === 0)
          return emptyState({ icon: 'clock', title: 'No Jobs', text: 'The next scheduled run appears here.' });
        return table({
          label: 'Jobs',
          rows,
          key: (job) => job.name,
          columns: [
            { label: 'Name', cell: (job) => rowLink({ resource: 'jobs', ...job }) },
            { label: 'Status', cell: (job) => status(job.status || HEALTH[job.health].label, HEALTH[job.health].tone) },
            { label: 'Age', className: 'number', cell: (job) => age(job.time * 1000) },
          ],
        });
      }),
    ),
  );
}
