// Sections that the pages of all kinds share.

import { why } from '../api.js';
import { h } from '../lib/dom.js';
import { countOf } from '../lib/format.js';
import { polled, region } from '../lib/live.js';
import { subjectLink } from '../lib/urls.js';
import { age, labelChips, status } from '../ui/badge.js';
import { card, facts, notice } from '../ui/layout.js';
import { reasonList } from '../ui/reasons.js';
import { table } from '../ui/table.js';

/** @import { Item } from '../api-types.js' */
/** @import { Child } from '../lib/dom.js' */
/** @import { Subject } from './page.js' */
/** @typedef {{ type: string, status: string, reason?: string, message?: string, lastTransitionTime?: string }} Condition */

/** The conditions for which `True` is the bad state. */
const NEGATIVE_CONDITION = /Pressure$|Unavailable$|Fail|Degraded|Stalled|DisruptionTarget/;
/** Longer annotations are collapsed. */
const SHORT_ANNOTATION_LENGTH = 120;

/**
 * The explanation of `ctl why`. It is absent unless something is failing or waiting, or isolation has stopped a program.
 * @param {Subject} subject
 * @param {AbortSignal} signal
 */
export function whyCard({ ref, changes }, signal) {
  const reasons = polled(() => why(ref), signal);
  return region([reasons, changes], signal, () => {
    if (!changes.value) return null;
    if (reasons.error && !reasons.value)
      return notice('warning', `Problems cannot be diagnosed: ${reasons.error.message}`);
    // `Fine` states that the object is ready, which would contradict a finding beside it.
    const list = (reasons.value ?? []).filter(({ reason }) => reason !== 'Fine');
    return (
      list.some(({ severity, finding }) => severity !== 'info' || finding) &&
      card({ title: 'Diagnosis', note: h('code', null, 'ctl why') }, reasonList(list, ref.namespace))
    );
  });
}

/**
 * @param {Item} item
 * @param {[string, Child][]} [details] Facts about the kind, which come first.
 */
export function metadataCard({ namespace, time, object: { metadata } }, details = []) {
  /** @type {{ kind: string, name: string, apiVersion: string }[]} */
  const owners = metadata.ownerReferences ?? [];
  return card(
    { title: 'Details' },
    facts([
      ...details,
      ['Created', [age(time * 1000), ' ago']],
      [
        'Owner',
        owners.map(({ kind, name, apiVersion }) =>
          h('div', null, subjectLink(`${kind}/${name}`, namespace, apiVersion)),
        ),
      ],
      ['Labels', labelChips(metadata.labels)],
      ['Annotations', Object.entries(metadata.annotations ?? {}).map(([key, value]) => annotation(key, value))],
      ['Finalizers', metadata.finalizers?.join(', ')],
    ]),
  );
}

/** @param {Item} item */
export function conditionsCard({ object }) {
  // The status of a custom resource can have any shape.
  const listed = object.status?.conditions;
  /** @type {Condition[]} */
  const rows = Array.isArray(listed) ? listed.filter((condition) => typeof condition?.type === 'string') : [];
  return (
    rows.length > 0 &&
    card(
      { title: 'Conditions', flush: true },
      table({
        label: 'Conditions',
        rows,
        columns: [
          { label: 'Type', cell: (row) => row.type },
          { label: 'Status', cell: (row) => status(row.status, conditionTone(row)) },
          {
            label: 'Reason',
            className: 'wrap',
            cell: (row) => [row.reason, row.message && h('span', { class: 'subtitle' }, row.message)],
          },
          { label: 'Since', className: 'number', cell: (row) => age(row.lastTransitionTime) },
        ],
      }),
    )
  );
}

/** @param {Condition} condition */
function conditionTone({ type, status }) {
  if (status !== 'True' && status !== 'False') return 'neutral';
  return (status === 'True') === NEGATIVE_CONDITION.test(type) ? 'warning' : 'ok';
}

/**
 * @param {string} key
 * @param {string} value
 */
function annotation(key, value) {
  if (value.length <= SHORT_ANNOTATION_LENGTH)
    return h('div', { key }, h('span', { class: 'muted' }, `${key}: `), value);
  return h(
    'details',
    { key },
    h('summary', { class: 'muted' }, `${key} (${countOf(value.length, 'character')})`),
    h('pre', null, value),
  );
}
