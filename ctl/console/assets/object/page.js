// The frame of every object's page: the header with its actions, the states, and the Events, YAML and History tabs.

import { deleteObject, watchObject } from '../api.js';
import { findResource, pluralName } from '../lib/catalog.js';
import { h } from '../lib/dom.js';
import { HEALTH } from '../lib/health.js';
import { region, watched } from '../lib/live.js';
import { denial } from '../lib/permissions.js';
import { childController, navigate } from '../lib/router.js';
import { listUrl } from '../lib/urls.js';
import { badge } from '../ui/badge.js';
import { button } from '../ui/controls.js';
import { confirmAction } from '../ui/dialog.js';
import { eventList } from '../ui/event-list.js';
import { card, notice, pageHeader } from '../ui/layout.js';
import { emptyState, errorState, whenLoaded } from '../ui/states.js';
import { tabs } from '../ui/tabs.js';
import { toast } from '../ui/toast.js';
import { historyTab } from './history.js';
import { yamlTab } from './yaml.js';

/** @import { Item, Ref, Resource } from '../api-types.js' */
/** @import { Child } from '../lib/dom.js' */
/** @import { Live } from '../lib/live.js' */
/** @import { PageContext } from '../lib/router.js' */
/** @import { Tone } from '../ui/badge.js' */
/** @import { Tab } from '../ui/tabs.js' */

/**
 * @typedef {object} Subject The object of a page.
 * @property {Ref & { namespace: string }} ref
 * @property {Resource} resource
 * @property {Item} item The latest state, or the last one before the object was deleted.
 * @property {Live<Item | null>} changes Use it as a source of `region`.
 */

/**
 * @typedef {object} ObjectPageOptions
 * @property {string} resource
 * @property {(subject: Subject) => Tab[]} tabs
 * @property {(subject: Subject, signal: AbortSignal) => Node} [actions] Called once. The buttons precede Delete.
 * @property {(item: Item) => { label: string, tone: Tone }} [state] The badge beside the title. Default: the status or the health.
 * @property {(item: Item) => Child} [summary] The line under the title.
 */

/** @type {Record<string, string | undefined>} */
const DELETE_WARNINGS = {
  namespaces: 'Every object in the namespace is deleted with it.',
  customresourcedefinitions: 'Every object of this kind is deleted with it.',
  persistentvolumeclaims: 'If the reclaim policy of its volume is Delete, the data is deleted too.',
  backuprepositories: 'Its schedule stops. The snapshots stay in their location.',
  volumebackups: 'A running backup is cancelled. The snapshot of a finished backup stays in its repository.',
  volumerestores: 'A running restore is cancelled.',
  volumemoves: 'A running move is cancelled, unless the claim has already switched to the new node.',
  nodes: 'Its pods are deleted too. Drain the node first to move them without an outage.',
};

/**
 * @param {PageContext} context
 * @param {ObjectPageOptions} options
 */
export function objectPage({ params: { namespace = '', name }, signal }, options) {
  const resource = findResource(options.resource);
  if (!resource) return errorState({ code: 'not-found', message: `This cluster has no kind ${options.resource}.` });
  const ref = { resource: resource.resource, namespace, name };
  const changes = watched(watchObject, ref, signal);
  const placeholder = childController(signal);
  const page = h(
    'div',
    { class: 'page' },
    region([changes], placeholder.signal, () => [
      pageHeader({ title: name, crumbs: crumbs(resource, namespace) }),
      card(
        {},
        whenLoaded(changes, () => notFound(resource, ref)),
      ),
    ]),
  );

  /** @type {Subject | undefined} */
  let subject;
  changes.subscribe(() => {
    if (!changes.value) return;
    if (subject) {
      subject.item = changes.value;
      return;
    }
    subject = { ref, resource, item: changes.value, changes };
    placeholder.abort();
    page.replaceChildren(...content(subject, options, signal));
  }, signal);
  return page;
}

/**
 * @param {Subject} subject
 * @param {ObjectPageOptions} options
 * @param {AbortSignal} signal
 */
function content(subject, options, signal) {
  const { ref, resource, changes } = subject;
  const header = pageHeader({
    title: ref.name,
    crumbs: crumbs(resource, ref.namespace),
    badges: region([changes], signal, () => (changes.value ? stateBadge(subject.item, options) : badge('Deleted'))),
    summary: region([changes], signal, () => options.summary?.(subject.item)),
    actions: [options.actions?.(subject, signal), resource.writable && deleteButton(subject, signal)],
  });
  const warning = region([changes], signal, () => {
    if (changes.error) return notice('error', `This page no longer updates: ${changes.error.message}`);
    return !changes.value && notice('warning', `This ${resource.kind} was deleted. The page shows its last state.`);
  });
  return [
    header,
    warning,
    tabs(
      [
        ...options.tabs(subject),
        { id: 'events', label: 'Events', render: (tabSignal) => eventsTab(subject, tabSignal) },
        { id: 'yaml', label: 'YAML', render: (tabSignal) => yamlTab(subject, tabSignal) },
        { id: 'history', label: 'History', render: (tabSignal) => historyTab(subject, tabSignal) },
      ],
      signal,
    ),
  ];
}

/**
 * @param {Resource} resource
 * @param {string} namespace
 */
function crumbs(resource, namespace) {
  const list = { label: pluralName(resource), href: listUrl(resource.resource) };
  return namespace ? [list, { label: namespace, href: listUrl(resource.resource, { ns: namespace }) }] : [list];
}

/**
 * @param {Item} item
 * @param {ObjectPageOptions} options
 */
function stateBadge(item, { state }) {
  if (!state && !item.status && item.health === 'ok') return null;
  const { label, tone } = state?.(item) ?? { ...HEALTH[item.health], label: item.status || HEALTH[item.health].label };
  return badge(label, tone);
}

/**
 * @param {Resource} resource
 * @param {Ref} ref
 */
function notFound(resource, { namespace, name }) {
  return emptyState({
    icon: 'search',
    title: 'Not found',
    text: `There is no ${resource.kind} ${name}${namespace && ` in the namespace ${namespace}`}. This page updates if it is created.`,
    action: h('a', { class: 'button', href: listUrl(resource.resource) }, `Show ${pluralName(resource)}`),
  });
}

/**
 * @param {Subject} subject
 * @param {AbortSignal} signal
 */
function eventsTab({ ref, resource }, signal) {
  const fields = `involvedObject.kind=${resource.kind},involvedObject.name=${ref.name}`;
  return card({ flush: true }, eventList({ namespace: ref.namespace, fields }, {}, signal).element);
}

/**
 * @param {Subject} subject
 * @param {AbortSignal} signal
 */
function deleteButton(subject, signal) {
  const { ref, resource, changes } = subject;
  const denied = denial({ verb: 'delete', ...ref });

  async function onClick() {
    // The UID is read before the dialog opens, so the confirmation cannot apply to a recreated object.
    const { uid } = subject.item.object.metadata;
    const deleted = await confirmAction({
      title: `Delete ${resource.kind} ${ref.name}?`,
      body: h(
        'p',
        null,
        ref.namespace && `It is in the namespace ${ref.namespace}. `,
        DELETE_WARNINGS[ref.resource] ?? 'The objects that it owns are deleted too.',
      ),
      confirmLabel: 'Delete',
      danger: true,
      action: () => deleteObject(ref, uid),
    });
    if (!deleted) return;
    toast(`Deleted ${resource.kind} ${ref.name}`);
    navigate(listUrl(ref.resource));
  }

  return region([denied, changes], signal, () =>
    button('Delete', {
      icon: 'trash',
      variant: 'danger',
      onClick,
      disabledReason: changes.value ? denied.value : 'It is already deleted.',
    }),
  );
}
