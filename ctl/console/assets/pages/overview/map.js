// The map of nodes and their pods, coloured by health, CPU or memory.

import { getUsage, poll } from '../../api.js';
import { classes, h } from '../../lib/dom.js';
import { countOf } from '../../lib/format.js';
import { groupBy } from '../../lib/group-by.js';
import { HEALTH, worstFirst } from '../../lib/health.js';
import { Live, POLL_INTERVAL_MS, region } from '../../lib/live.js';
import { qualifiedName } from '../../lib/owners.js';
import { childController, getQuery, setQuery } from '../../lib/router.js';
import { listUrl, objectLink } from '../../lib/urls.js';
import { segmented } from '../../ui/controls.js';
import { card } from '../../ui/layout.js';
import { emptyState, whenLoaded } from '../../ui/states.js';
import { truncationNote } from '../../ui/table.js';
import { MEASURES, nodeStatus } from '../nodes/capacity.js';
import { podGrid } from './pod-grid.js';

/** @import { Item, Usage } from '../../api-types.js' */
/** @import { Cluster } from '../overview.js' */

/**
 * @typedef {object} Colouring
 * @property {{ className: string, label: string }[]} legend
 * @property {(pod: Item) => string} classOf
 * @property {(pod: Item) => string} describe
 */

const MODES = [
  { value: '', label: 'Health' },
  { value: 'cpu', label: 'CPU' },
  { value: 'memory', label: 'Memory' },
];
/** The lower bounds of the colour steps after the first. They are fixed, so a colour has the same meaning in every cluster. */
const STEPS = { cpu: [0.01, 0.05, 0.25, 1], memory: [2 ** 24, 2 ** 26, 2 ** 28, 2 ** 30] };
/** Unhealthy nodes and the nodes of unhealthy pods come first. */
const MAX_NODES = 120;
const MAX_LARGE_TILES = 8;

/** @type {Colouring} */
const BY_HEALTH = {
  legend: Object.values(HEALTH).map(({ tone, label }) => ({ className: `tone-${tone}`, label })),
  classOf: (pod) => `tone-${HEALTH[pod.health].tone}`,
  describe: (pod) => pod.status,
};

/**
 * @param {Cluster} cluster
 * @param {AbortSignal} signal
 */
export function mapCard({ namespace, nodes, pods }, signal) {
  const mode = new Live(getQuery('colour'));
  const usage = /** @type {Live<Usage[]>} */ (new Live());
  let measuring = childController(signal);

  /** @param {string} colour */
  function setMode(colour) {
    setQuery({ colour });
    mode.set(colour);
    measuring.abort();
    measuring = childController(signal);
    if (colour)
      poll(() => getUsage({ resource: 'pods', namespace }), POLL_INTERVAL_MS, usage.observer(measuring.signal));
  }

  setMode(getQuery('colour'));
  return card(
    { title: 'Nodes and pods', actions: segmented('Colour by', MODES, getQuery('colour'), setMode) },
    region([nodes, pods, mode, usage], signal, () =>
      whenLoaded(pods, (items) => {
        const measure = mode.value === 'cpu' || mode.value === 'memory' ? mode.value : undefined;
        return [
          map(nodes.value ?? [], items, measure ? byUsage(measure, usage.value ?? []) : BY_HEALTH),
          measure && usage.error && h('p', { class: 'muted' }, `Usage is unavailable: ${usage.error.message}`),
        ];
      }),
    ),
  );
}

/**
 * @param {keyof typeof MEASURES} measure
 * @param {Usage[]} usage
 * @returns {Colouring}
 */
function byUsage(measure, usage) {
  const { format } = MEASURES[measure];
  const steps = STEPS[measure];
  const values = new Map(usage.map((entry) => [qualifiedName(entry), entry[measure]]));
  return {
    legend: [
      ...[`< ${format(steps[0])}`, ...steps.map((step) => `≥ ${format(step)}`)].map((label, index) => ({
        className: `heat-${index}`,
        label,
      })),
      { className: 'heat-none', label: 'Not measured' },
    ],
    classOf: (pod) => {
      const value = values.get(qualifiedName(pod));
      return value === undefined ? 'heat-none' : `heat-${steps.filter((step) => value >= step).length}`;
    },
    describe: (pod) => {
      const value = values.get(qualifiedName(pod));
      return value === undefined ? pod.status : format(value);
    },
  };
}

/**
 * @param {Item[]} nodes Empty if the user may not list nodes. The pods still name theirs.
 * @param {Item[]} pods
 * @param {Colouring} colouring
 */
function map(nodes, pods, colouring) {
  const podsByNode = groupBy(pods.toSorted(worstFirst), ({ node }) => node);
  const nodesByName = new Map(nodes.map((node) => [node.name, node]));
  const tiles = [...new Set([...nodesByName.keys(), ...podsByNode.keys()])].map((name) => ({
    name,
    node: nodesByName.get(name),
    pods: podsByNode.get(name) ?? [],
  }));
  if (tiles.length === 0)
    return emptyState({ icon: 'node', title: 'Nothing to show', text: 'Nodes and their pods appear here.' });
  const isFailing = (/** @type {typeof tiles[0]} */ tile) =>
    !tile.name || tile.node?.health === 'error' || tile.pods[0]?.health === 'error';
  const shown = tiles
    .sort((a, b) => Number(isFailing(b)) - Number(isFailing(a)))
    .slice(0, MAX_NODES)
    .sort((a, b) => Number(!a.name) - Number(!b.name) || a.name.localeCompare(b.name, 'en', { numeric: true }));
  const most = Math.max(0, ...shown.filter(({ name }) => name).map((tile) => tile.pods.length));
  return [
    h(
      'div',
      { class: classes('node-map', shown.length > MAX_LARGE_TILES && 'dense') },
      shown.map((tile) => nodeTile(tile, most, colouring)),
    ),
    h(
      'ul',
      { class: 'legend', 'aria-label': 'Legend' },
      colouring.legend.map(({ className, label }) => h('li', { class: className }, label)),
    ),
    truncationNote(shown.length, tiles.length, 'nodes', listUrl('nodes')),
  ];
}

/**
 * @param {{ name: string, node: Item | undefined, pods: Item[] }} tile
 * @param {number} most
 * @param {Colouring} colouring
 */
function nodeTile({ name, node, pods }, most, colouring) {
  const failing = pods.filter(({ health }) => health === 'error').length;
  const count = `${countOf(pods.length, 'pod')}${failing ? `, ${failing} failing` : ''}`;
  return h(
    'section',
    { key: name, class: name ? 'node-tile' : 'node-tile unscheduled', 'aria-label': name || 'Unscheduled' },
    h(
      'header',
      null,
      name ? objectLink({ resource: 'nodes', name }) : h('span', null, 'Unscheduled'),
      node && nodeStatus(node),
    ),
    podGrid(pods, name ? most : pods.length, colouring),
    h('p', { class: 'muted' }, count),
  );
}
