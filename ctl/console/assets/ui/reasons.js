// The results of `ctl why`.

import { h } from '../lib/dom.js';
import { subjectLink } from '../lib/urls.js';
import { inlineCode } from './states.js';

/** @import { Finding, Reason } from '../api-types.js' */

const TONES = { error: 'error', waiting: 'warning', info: 'neutral' };

/**
 * @param {Reason[]} reasons
 * @param {string} namespace The namespace of their subjects.
 */
export function reasonList(reasons, namespace) {
  return h('ul', { class: 'reasons' }, reasons.map(({ severity, subject, reason, message, hint, finding }) =>
    h('li', { class: `tone-${TONES[severity]}` },
      h('p', { class: 'reason-title' }, h('strong', null, reason), subjectLink(subject, namespace)),
      h('p', { class: 'reason-message' }, inlineCode(finding?.summary ?? message)),
      finding ? findingDetails(finding) : hint && h('p', { class: 'reason-hint' }, inlineCode(hint)))));
}

/**
 * The evidence that an isolation layer stopped a program, and the manifest change that would allow the operation.
 * @param {Finding} finding
 */
export function findingDetails({ evidence, fix, patch }) {
  return [
    h('ul', { class: 'reason-evidence' }, evidence.map((line) => h('li', null, line))),
    (fix || patch) && h('div', { class: 'reason-hint' }, inlineCode(fix), patch && h('pre', null, patch.trimEnd())),
  ];
}
