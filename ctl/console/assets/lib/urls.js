// The URLs of lists and objects, and links to them.

import { findKind, findResource } from './catalog.js';
import { h } from './dom.js';
import { selectedNamespace } from './namespace.js';
import { buildUrl } from './router.js';

/** @import { Ref } from '../api-types.js' */
/** @import { Query } from './router.js' */

/**
 * Returns the URL of a list or another top-level page, in the selected namespace.
 * @param {string} page A resource ID, or a page such as `workloads`. Empty for the overview.
 * @param {Query} [query]
 */
export function listUrl(page, query) {
  return buildUrl([page], { ns: selectedNamespace.value, ...query });
}

/**
 * @param {Ref} ref
 * @param {Query} [query]
 */
export function objectUrl({ resource, namespace = '', name }, query) {
  // A new CRD may not be in the catalog yet.
  const isClusterScoped = findResource(resource)?.namespaced === false;
  return buildUrl([resource, isClusterScoped ? '' : namespace, name], query);
}

/**
 * @param {Ref} ref
 * @param {string} [text]
 */
export function objectLink(ref, text = ref.name) {
  return h('a', { href: objectUrl(ref) }, text);
}

/**
 * The main link of a row. The `j` and `k` keys move between these links.
 * @param {Ref} ref
 */
export function rowLink(ref) {
  return h('a', { class: 'row-link', href: objectUrl(ref), title: ref.name }, ref.name);
}

/**
 * Links a subject such as `ReplicaSet/web-5d4f` or `pod/web-1`. An unknown kind yields plain text.
 * @param {string} subject
 * @param {string} namespace
 * @param {string} [apiVersion]
 */
export function subjectLink(subject, namespace, apiVersion) {
  const [kind, name, ...rest] = subject.split('/');
  const resource = findKind(kind, apiVersion)?.resource;
  return resource && name && rest.length === 0 ? objectLink({ resource, namespace, name }, subject) : subject;
}
