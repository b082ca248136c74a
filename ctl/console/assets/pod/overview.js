// The first tab of a pod: its diagnosis, containers, details and volumes.

import { h } from '../lib/dom.js';
import { region } from '../lib/live.js';
import { objectLink, objectUrl } from '../lib/urls.js';
import { conditionsCard, metadataCard, whyCard } from '../object/cards.js';
import { age, status } from '../ui/badge.js';
import { card, columns, stack } from '../ui/layout.js';
import { table } from '../ui/table.js';
import { listContainers } from './containers.js';

/** @import { Item, KubeObject } from '../api-types.js' */
/** @import { Subject } from '../object/page.js' */
/** @import { Container } from './containers.js' */

/** The reasons of a waiting container that are not failures. */
const STARTING = ['ContainerCreating', 'PodInitializing'];

/** The volume sources that refer to an object: its resource, and the field that has its name. */
const VOLUME_REFERENCES = new Map([
  ['configMap', ['configmaps', 'name']],
  ['secret', ['secrets', 'secretName']],
  ['persistentVolumeClaim', ['persistentvolumeclaims', 'claimName']],
]);

/**
 * @param {Subject} subject
 * @param {AbortSignal} signal
 */
export function overviewTab(subject, signal) {
  return stack(
    whyCard(subject, signal),
    region([subject.changes], signal, () => [
      containersCard(subject),
      columns(detailsCard(subject.item), stack(conditionsCard(subject.item), volumesCard(subject.item))),
    ]),
  );
}

/** @param {Subject} subject */
function containersCard({ ref, item }) {
  /** @param {Container} container */
  const logLink = ({ name }) =>
    h('a', { href: objectUrl(ref, { tab: 'logs', container: name }), title: 'Show the log' }, name);
  return card(
    { title: 'Containers', flush: true },
    table({
      label: 'Containers',
      rows: listContainers(item.object),
      key: (row) => row.name,
      columns: [
        { label: 'Name', cell: (row) => [logLink(row), row.role && h('span', { class: 'subtitle' }, row.role)] },
        { label: 'State', className: 'wrap', cell: (row) => describeState(row.status) },
        { label: 'Image', className: 'wrap', cell: (row) => row.spec.image },
        { label: 'Ports', className: 'optional', cell: (row) => describePorts(row.spec.ports) },
        { label: 'CPU request / limit', className: 'optional', cell: (row) => describeResource(row.spec, 'cpu') },
        { label: 'Memory request / limit', className: 'optional', cell: (row) => describeResource(row.spec, 'memory') },
        { label: 'Restarts', className: 'number', cell: (row) => row.status.restartCount ?? 0 },
      ],
    }),
  );
}

/** @param {KubeObject} containerStatus */
function describeState({ state = {}, lastState = {}, ready }) {
  const last = lastState.terminated;
  const history =
    last && h('span', { class: 'subtitle' }, `Last run: ${describeExit(last)}, `, age(last.finishedAt), ' ago');
  if (state.running) return [ready ? status('Running', 'ok') : status('Running, not ready', 'warning'), history];
  if (state.terminated) return status(describeExit(state.terminated), state.terminated.exitCode ? 'error' : 'neutral');
  const reason = state.waiting?.reason;
  return [status(reason ?? 'Waiting', !reason || STARTING.includes(reason) ? 'warning' : 'error'), history];
}

/** @param {KubeObject} terminated */
function describeExit({ reason = 'Terminated', exitCode = 0 }) {
  return `${reason} (exit code ${exitCode})`;
}

/** @param {KubeObject[]} ports */
function describePorts(ports = []) {
  return ports.map(({ containerPort, protocol = 'TCP' }) => `${containerPort}/${protocol}`).join(', ') || '–';
}

/**
 * @param {KubeObject} container
 * @param {'cpu' | 'memory'} name
 */
function describeResource({ resources }, name) {
  return `${resources?.requests?.[name] ?? '–'} / ${resources?.limits?.[name] ?? '–'}`;
}

/** @param {Item} item */
function detailsCard(item) {
  const { spec, status: podStatus } = item.object;
  const account = spec.serviceAccountName;
  return metadataCard(item, [
    ['Node', item.node && objectLink({ resource: 'nodes', name: item.node })],
    ['IP address', podStatus?.podIP],
    [
      'Service account',
      account && objectLink({ resource: 'serviceaccounts', namespace: item.namespace, name: account }),
    ],
    ['QoS class', podStatus?.qosClass],
    ['Priority class', spec.priorityClassName],
    ['Restart policy', spec.restartPolicy],
  ]);
}

/** @param {Item} item */
function volumesCard({ namespace, object }) {
  /** @type {KubeObject[]} */
  const rows = object.spec.volumes ?? [];
  /** @type {KubeObject[]} */
  const mounts = listContainers(object).flatMap(({ spec }) => spec.volumeMounts ?? []);
  /** @param {KubeObject} volume */
  const describeSource = (volume) => {
    const type = Object.keys(volume).find((key) => key !== 'name') ?? 'emptyDir';
    const [resource, field] = VOLUME_REFERENCES.get(type) ?? [];
    return [type, ' ', resource ? objectLink({ resource, namespace, name: volume[type][field] }) : volume[type]?.path];
  };
  /** @param {KubeObject} volume */
  const listPaths = (volume) => [
    ...new Set(mounts.filter(({ name }) => name === volume.name).map(({ mountPath }) => mountPath)),
  ];
  return (
    rows.length > 0 &&
    card(
      { title: 'Volumes', flush: true },
      table({
        label: 'Volumes',
        rows,
        columns: [
          { label: 'Name', cell: (row) => row.name },
          { label: 'Source', className: 'wrap', cell: describeSource },
          { label: 'Mounted at', className: 'wrap', cell: (row) => listPaths(row).join(', ') },
        ],
      }),
    )
  );
}
