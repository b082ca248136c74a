// The prediction of a simulation. In each list, the problems come first.

import { h } from '../../lib/dom.js';
import { countOf, formatCount } from '../../lib/format.js';
import { listUrl, objectLink, subjectLink } from '../../lib/urls.js';
import { status } from '../../ui/badge.js';
import { card, notice } from '../../ui/layout.js';
import { inlineCode } from '../../ui/states.js';
import { table } from '../../ui/table.js';

/** @import { Effect, Prediction, Report } from '../../api-types.js' */
/** @import { Column } from '../../ui/table.js' */

/** Rows of one table. `ctl simulate` prints the others. */
const MAX_ROWS = 200;
/** Problems that are named for one node. */
const MAX_NAMED_PROBLEMS = 5;

/** @type {Column<{ namespace: string }>} */
const NAMESPACE = { label: 'Namespace', className: 'optional muted', cell: ({ namespace }) => namespace };
/** @type {Column<{ reason: string }>} */
const REASON = { label: 'Reason', className: 'wrap', cell: ({ reason }) => inlineCode(reason) };

/** @param {Prediction} prediction */
export function predictionView({ report, nodes = [], warnings }) {
  const critical = nodes.filter(({ report }) => report.problems > 0);
  return [
    h('div', { role: 'status' }, verdict(report, critical.length, nodes.length)),
    warnings.map(({ line, message }) => notice('warning', line > 0 && `Line ${line}: `, message)),
    report.notes.map((note) => notice('info', inlineCode(note))),
    section('Single points of failure', critical, [
      { label: 'Node', cell: ({ node }) => h('a', { href: listUrl('simulate', { loseNodes: node }) }, node) },
      { label: 'Problems', className: 'number', cell: ({ report }) => formatCount(report.problems) },
      { label: 'If it is lost', className: 'wrap', cell: ({ report }) => summarize(report) },
    ]),
    outages(report),
    changes(report),
  ];
}

/**
 * @param {Report} report
 * @param {number} critical The nodes whose loss causes a problem.
 * @param {number} simulated
 */
function verdict({ problems, omitted }, critical, simulated) {
  return notice(
    problems > 0 || critical > 0 ? 'warning' : 'ok',
    h('strong', null, problems + critical > 0 ? 'Problems predicted.' : 'No problems predicted.'),
    problems > 0 && ` The scenario causes ${countOf(problems, 'problem')}.`,
    simulated > 0 && ` Single points of failure: ${formatCount(critical)} of ${countOf(simulated, 'node')}.`,
    omitted > 0 && ` The report omits ${countOf(omitted, 'entry', 'entries')}.`,
  );
}

/** @param {Report} report */
function outages({ services, volumes, budgets }) {
  return [
    section('Services that lose all endpoints', services, [
      { label: 'Service', cell: (service) => objectLink({ resource: 'services', ...service }) },
      NAMESPACE,
      {
        label: 'Outage',
        cell: ({ endpointsAfter }) =>
          endpointsAfter > 0 ? status('Temporary', 'warning') : status('Lasting', 'error'),
      },
      { label: 'Endpoints', className: 'number', cell: (row) => `${row.endpointsBefore} → 0 → ${row.endpointsAfter}` },
    ]),
    section('Unreachable volumes', volumes, [
      {
        label: 'Claim',
        cell: ({ namespace, claim }) => objectLink({ resource: 'persistentvolumeclaims', namespace, name: claim }),
      },
      NAMESPACE,
      { label: 'Node', cell: ({ node }) => node },
    ]),
    section('PodDisruptionBudgets that block the drain', budgets, [
      { label: 'Name', cell: (budget) => objectLink({ resource: 'poddisruptionbudgets', ...budget }) },
      NAMESPACE,
      REASON,
    ]),
  ];
}

/** @param {Report} report */
function changes({ workloads, pods }) {
  /** @type {(text: string, effect: Effect) => Node} */
  const outcome = (text, { problem, reason }) => status(text, problem ? 'error' : reason ? 'neutral' : 'ok');
  return [
    section('Workloads', workloads, [
      { label: 'Workload', cell: ({ workload, namespace }) => subjectLink(workload, namespace) },
      NAMESPACE,
      { label: 'Ready now', className: 'number', cell: (row) => row.readyBefore },
      { label: 'At worst', className: 'number', cell: (row) => row.readyLowest },
      { label: 'At the end', cell: (row) => outcome(String(row.readyAfter), row) },
      REASON,
    ]),
    section('Pods', pods, [
      {
        label: 'Pod',
        className: 'wrap',
        cell: (pod) => [pod.name || 'A new pod', h('span', { class: 'subtitle' }, pod.workload)],
      },
      NAMESPACE,
      { label: 'Cause', className: 'optional', cell: ({ cause }) => cause },
      { label: 'Outcome', cell: (pod) => outcome(pod.outcome, pod) },
      { label: 'From', className: 'optional', cell: ({ fromNode }) => fromNode },
      { label: 'To', cell: ({ toNode }) => toNode },
      REASON,
    ]),
  ];
}

/** @param {Report} report */
function summarize({ services, volumes, workloads, pods, problems }) {
  const lines = [
    ...services.map(({ namespace, name }) => `Service ${namespace}/${name} loses all endpoints`),
    ...volumes.map(({ namespace, claim }) => `The volume of ${namespace}/${claim} is unreachable`),
    ...workloads.map(
      (row) => `${row.workload} in ${row.namespace}: ${row.readyBefore} → ${row.readyLowest} → ${row.readyAfter} ready`,
    ),
    ...pods.map(({ namespace, name, workload, outcome }) => `Pod ${namespace}/${name || workload}: ${outcome}`),
  ].slice(0, MAX_NAMED_PROBLEMS);
  return [
    lines.map((line) => h('div', null, line)),
    problems > lines.length && h('span', { class: 'subtitle' }, `and ${formatCount(problems - lines.length)} more`),
  ];
}

/**
 * @template Row
 * @param {string} title
 * @param {Row[]} rows
 * @param {Column<NoInfer<Row>>[]} columns
 */
function section(title, rows, columns) {
  if (rows.length === 0) return null;
  return card(
    { title, note: formatCount(rows.length), flush: true },
    table({ label: title, rows: rows.slice(0, MAX_ROWS), columns }),
    rows.length > MAX_ROWS &&
      h('p', { class: 'card-note' }, inlineCode(`Showing ${MAX_ROWS} rows. \`ctl simulate\` prints more.`)),
  );
}
