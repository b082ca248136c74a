// `ctl simulate`: a scenario, and its predicted effect. The URL contains the scenario except for its manifests.

import { simulate, watchTable } from '../api.js';
import { h, uniqueId } from '../lib/dom.js';
import { countOf } from '../lib/format.js';
import { bind, Live, region, watched } from '../lib/live.js';
import { childController, getQuery, setQuery } from '../lib/router.js';
import { progressBar } from '../ui/badge.js';
import { checkbox } from '../ui/controls.js';
import { card, notice, pageHeader, stack, toolbar } from '../ui/layout.js';
import { inlineCode } from '../ui/states.js';
import { yamlEditor } from '../yaml/editor.js';
import { predictionView } from './simulate/report.js';

/** @import { ApiError } from '../api.js' */
/** @import { Item, Prediction, Scenario, SimulationProgress } from '../api-types.js' */
/** @import { PageContext } from '../lib/router.js' */

const ZONE = 'topology.kubernetes.io/zone';
/** The fields suggest the names and zones of this many nodes. Others can be typed. */
const MAX_SUGGESTIONS = 500;

/** @param {PageContext} context */
export default function simulatePage({ signal }) {
  const editor = yamlEditor('');
  const namespace = getQuery('ns') || 'default';
  const manifests = h(
    'details',
    null,
    h('summary', null, 'Apply manifests ', h('span', { class: 'muted' }, `(default namespace: ${namespace})`)),
    editor.element,
  );
  const result = /** @type {Live<SimulationProgress | Prediction>} */ (new Live());
  /** @type {AbortController | undefined} */
  let running;

  /** @param {SubmitEvent & { currentTarget: HTMLFormElement }} event */
  function onsubmit(event) {
    event.preventDefault();
    const fields = Object.fromEntries(
      [...new FormData(event.currentTarget)].map(([name, value]) => [name, String(value)]),
    );
    setQuery(fields);
    const yaml = editor.input.value;
    running?.abort();
    running = childController(signal);
    editor.showProblems([]);
    result.set({ done: 0, total: 0 });
    const observer = result.observer(running.signal);
    const error = (/** @type {ApiError} */ error) => {
      manifests.open ||= error.problems.length > 0;
      editor.showProblems(error.problems);
      observer.error(error);
    };
    simulate(
      { ...toScenario(fields), manifests: yaml.trim() ? { yaml, namespace } : undefined },
      { ...observer, error },
    );
  }

  const eachNode = checkbox(
    'Then lose each node by itself, to find single points of failure',
    Boolean(getQuery('eachNode')),
    (checked) => setQuery({ eachNode: checked ? 'true' : '' }),
  );
  const submit = toolbar(h('button', { class: 'button primary' }, 'Simulate'));
  return h(
    'div',
    { class: 'page' },
    pageHeader({
      title: 'Simulate',
      summary: 'Runs the scheduler and the reconcilers on a copy of the cluster. It changes nothing.',
    }),
    card(
      { title: 'Scenario', note: 'Separate several names with commas' },
      h('form', { class: 'stack scenario', onsubmit }, scenarioFields(signal), manifests, eachNode, submit),
    ),
    region([result], signal, () => resultView(result)),
  );
}

/** @param {AbortSignal} signal */
function scenarioFields(signal) {
  const nodes = watched(watchTable, { resource: 'nodes', limit: MAX_SUGGESTIONS, select: ['metadata.labels'] }, signal);
  const suggestions = (/** @type {(node: Item) => string | undefined} */ valueOf) =>
    bind(h('datalist', { id: uniqueId() }), [nodes], signal, () =>
      [...new Set(nodes.value?.rows.map(valueOf))].map((value) => value && h('option', { value })),
    );
  const names = suggestions(({ name }) => name);
  const zones = suggestions(({ object }) => object.metadata?.labels?.[ZONE]);
  /** @type {(label: string, name: string, attributes: object) => Node} */
  const field = (label, name, attributes) =>
    h(
      'label',
      { class: 'field wide' },
      label,
      h('input', { class: 'input', name, value: getQuery(name), autocomplete: 'off', ...attributes }),
    );
  return h(
    'div',
    { class: 'scenario-fields' },
    field('Lose nodes', 'loseNodes', { list: names.id }),
    field('Lose zones', 'loseZones', { list: zones.id }),
    field('Drain nodes', 'drainNodes', { list: names.id }),
    field('Drain zones', 'drainZones', { list: zones.id }),
    field('Add nodes like', 'addLike', { list: names.id }),
    field('Number to add', 'addCount', { type: 'number', min: 1, placeholder: 1 }),
    names,
    zones,
  );
}

/**
 * @param {Record<string, string>} fields
 * @returns {Scenario}
 */
function toScenario({ loseNodes, loseZones, drainNodes, drainZones, addLike, addCount }) {
  const split = (/** @type {string} */ list) => list.split(/[\s,]+/).filter(Boolean);
  return {
    loseNodes: split(loseNodes),
    loseZones: split(loseZones),
    drainNodes: split(drainNodes),
    drainZones: split(drainZones),
    addNodes: addLike || addCount ? { like: addLike.trim(), count: Number(addCount || 1) } : undefined,
    eachNode: Boolean(getQuery('eachNode')),
  };
}

/** @param {Live<SimulationProgress | Prediction>} result */
function resultView({ value, error }) {
  if (error) return notice('error', inlineCode(error.message));
  if (!value) return null;
  if ('report' in value) return predictionView(value);
  const { done, total } = value;
  return card(
    {},
    stack(
      h(
        'p',
        { role: 'status' },
        total > 0 ? `Simulated the loss of ${done} of ${countOf(total, 'node')}…` : 'Simulating…',
      ),
      total > 0 && progressBar('Simulated nodes', [{ value: done, tone: 'info' }], total),
    ),
  );
}
