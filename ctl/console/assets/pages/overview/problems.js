// The current problems, each with its explanation from `ctl why`.

import { why } from '../../api.js';
import { findKind } from '../../lib/catalog.js';
import { h } from '../../lib/dom.js';
import { countOf, formatCount } from '../../lib/format.js';
import { groupBy } from '../../lib/group-by.js';
import { HEALTH } from '../../lib/health.js';
import { Live, polled, region } from '../../lib/live.js';
import { inNamespace } from '../../lib/namespace.js';
import { childController } from '../../lib/router.js';
import { listUrl, rowLink } from '../../lib/urls.js';
import { badge } from '../../ui/badge.js';
import { button } from '../../ui/controls.js';
import { icon } from '../../ui/icons.js';
import { card } from '../../ui/layout.js';
import { reasonList } from '../../ui/reasons.js';
import { emptyState, errorState, loadingState } from '../../ui/states.js';
import { truncationNote } from '../../ui/table.js';
import { findProblems } from './find-problems.js';

/** @import { Reason } from '../../api-types.js' */
/** @import { Cluster } from '../overview.js' */
/** @import { Problem } from './find-problems.js' */

/** Each visible problem polls its explanation, so their number is limited. */
const FIRST_PROBLEMS = 5;
const MAX_PROBLEMS = 25;
/** The object's page has the remaining reasons. */
const REASONS_PER_PROBLEM = 2;

/**
 * @param {Cluster} cluster
 * @param {AbortSignal} signal
 */
export function problemsCard({ namespace, nodes, pods, claims, workloads }, signal) {
  const sources = { Node: nodes, Pod: pods, PersistentVolumeClaim: claims, ...workloads };
  const limit = new Live(FIRST_PROBLEMS);
  const explanations = new Explanations(signal);

  return region([...Object.values(sources), limit, explanations.changes], signal, () => {
    if (Object.values(sources).some(({ loading }) => loading)) return card({ title: 'Problems' }, loadingState());
    if (pods.error && !pods.value) return card({ title: 'Problems' }, errorState(pods.error));
    const problems = findProblems({
      nodes: nodes.value ?? [],
      pods: pods.value ?? [],
      claims: claims.value ?? [],
      workloads: Object.fromEntries(Object.entries(workloads).map(([kind, { value = [] }]) => [kind, value])),
    });
    const shown = problems.slice(0, limit.value);
    explanations.follow(shown);
    const unchecked = Object.entries(sources)
      .filter(([, { error }]) => error)
      .map(([kind]) => `${kind}s`);
    return card(
      { title: 'Problems', note: problems.length > 0 && formatCount(problems.length), flush: true },
      problems.length === 0
        ? emptyState({
            icon: 'ok',
            tone: 'ok',
            title: 'No problems',
            text: `Nothing is failing or waiting ${inNamespace(namespace)}.`,
          })
        : h(
            'ul',
            { class: 'problems' },
            shown.map((problem) => problemItem(problem, explanations.get(problem))),
          ),
      problems.length > shown.length && limit.value === FIRST_PROBLEMS
        ? h(
            'p',
            { class: 'card-note' },
            button('Show more', { icon: 'down', variant: 'quiet', onClick: () => limit.set(MAX_PROBLEMS) }),
          )
        : truncationNote(shown.length, problems.length, 'problems', listUrl('pods', { sort: 'HEALTH' })),
      unchecked.length > 0 &&
        h('p', { class: 'card-note' }, `Not checked, because they cannot be listed: ${unchecked.join(', ')}.`),
    );
  });
}

/** Polls `ctl why` for the visible problems. */
class Explanations {
  changes = new Live();
  /** @type {Map<string, { reasons: Live<Reason[]>, polling: AbortController }>} */
  #entries = new Map();
  #signal;

  /** @param {AbortSignal} signal */
  constructor(signal) {
    this.#signal = signal;
  }

  /** @param {Problem[]} problems */
  follow(problems) {
    for (const [key, { polling }] of this.#entries) {
      if (problems.some((problem) => problem.key === key)) continue;
      polling.abort();
      this.#entries.delete(key);
    }
    for (const problem of problems.filter(({ key }) => !this.#entries.has(key))) {
      const polling = childController(this.#signal);
      const reasons = polled(() => why(refOf(problem)), polling.signal);
      reasons.subscribe(() => this.changes.notify(), polling.signal);
      this.#entries.set(problem.key, { reasons, polling });
    }
  }

  /** @param {Problem} problem */
  get({ key }) {
    return this.#entries.get(key)?.reasons;
  }
}

/**
 * Keeps one reason of each type, since replicas fail alike. `Unavailable` is only the effect of the others.
 * If isolation made a container fail, that finding is the whole explanation.
 * @param {Reason[]} reasons
 */
function mainCauses(reasons) {
  const relevant = reasons.filter(
    ({ severity, reason, finding }) => (severity !== 'info' || finding) && reason !== 'Unavailable',
  );
  const fatal = relevant.filter(({ finding }) => finding?.severity === 'error');
  return [...groupBy(fatal.length > 0 ? fatal : relevant, ({ reason }) => reason).values()]
    .map(([first]) => first)
    .slice(0, REASONS_PER_PROBLEM);
}

/** @param {Problem} problem */
function refOf({ kind, namespace, name }) {
  return { resource: findKind(kind)?.resource ?? '', namespace, name };
}

/**
 * @param {Problem} problem
 * @param {Live<Reason[]> | undefined} explanation
 */
function problemItem(problem, explanation) {
  const { tone, label } = HEALTH[problem.health];
  const reasons = mainCauses(explanation?.value ?? []);
  const place = [problem.kind, problem.namespace, problem.pods > 0 && countOf(problem.pods, 'pod')]
    .filter(Boolean)
    .join(' · ');
  return h(
    'li',
    { key: problem.key, class: `tone-${tone}` },
    icon(problem.health === 'error' ? 'error' : 'clock'),
    h(
      'p',
      { class: 'problem-title' },
      rowLink(refOf(problem)),
      h('span', { class: 'muted' }, place),
      badge(problem.status || label, tone),
    ),
    reasons.length > 0
      ? reasonList(reasons, problem.namespace)
      : h('p', { class: 'muted' }, explanation?.error?.message ?? problem.message),
  );
}
