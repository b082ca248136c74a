// The results of `ctl why`.

import { h } from '../lib/dom.js';
import { groupBy } from '../lib/group-by.js';
import { subjectLink } from '../lib/urls.js';
import { inlineCode } from './states.js';

/** @import { Finding, Reason } from '../api-types.js' */

const TONES = { error: 'error', waiting: 'warning', info: 'neutral' };

/**
 * @param {Reason[]} reasons
 * @param {string} namespace The namespace of their subjects.
 */
export function reasonList(reasons, namespace) {
  // Replicas fail alike, so a reason that repeats for other subjects is collapsed.
  const groups = groupBy(reasons, ({ severity, reason }) => `${severity} ${reason}`);
  return h(
    'ul',
    { class: 'reasons' },
    [...groups].map(([key, group]) => {
      const { subject, severity } = group[0];
      const others = group.filter((reason) => reason.subject !== subject);
      return h(
        'li',
        { key, class: `tone-${TONES[severity]}` },
        group.filter((reason) => reason.subject === subject).map((reason) => describeReason(reason, namespace)),
        others.length > 0 &&
          h(
            'details',
            null,
            h('summary', null, `${others.length} more with this reason`),
            others.map((reason) => describeReason(reason, namespace)),
          ),
      );
    }),
  );
}

/**
 * @param {Reason} reason
 * @param {string} namespace
 */
function describeReason({ subject, reason, message, hint, finding }, namespace) {
  return h(
    'div',
    { class: 'reason' },
    h(
      'p',
      { class: 'reason-title' },
      h('strong', null, reason),
      subjectLink(subject, namespace),
      finding && h('span', { class: 'muted' }, `container ${finding.container}`),
    ),
    h('p', { class: 'reason-message' }, inlineCode(finding?.summary ?? message)),
    finding ? findingDetails(finding) : hint && h('p', { class: 'reason-hint' }, inlineCode(hint)),
  );
}

/**
 * The evidence that an isolation layer stopped a program, and the manifest change that would allow the operation.
 * @param {Finding} finding
 */
export function findingDetails({ evidence, fix, patch }) {
  return [
    h(
      'ul',
      { class: 'reason-evidence' },
      evidence.map((line) => h('li', null, line)),
    ),
    (fix || patch) && h('div', { class: 'reason-hint' }, inlineCode(fix), patch && h('pre', null, patch.trimEnd())),
  ];
}
