// The search for pages, kinds and objects, and the namespace selector.

import { watchTable } from '../api.js';
import { findResource, pluralName, resources } from '../lib/catalog.js';
import { selectedNamespace } from '../lib/namespace.js';
import { currentUrlWith, navigate } from '../lib/router.js';
import { listUrl, objectUrl } from '../lib/urls.js';
import { openPicker } from './picker.js';
import { sectionOf, SECTIONS } from './sections.js';

/** @import { Resource, Row } from '../api-types.js' */
/** @import { Option } from './picker.js' */

/** Each kind costs a watch. Secrets are excluded, so that typing a search does not read them. */
const SEARCHED_KINDS = [
  'deployments',
  'statefulsets',
  'daemonsets',
  'cronjobs',
  'services',
  'ingresses',
  'nodes',
  'pods',
  'configmaps',
];
const MIN_SEARCH_LENGTH = 2;
const MAX_MATCHES_PER_KIND = 5;
const MAX_NAMESPACES = 100;
const NAMESPACE_NAME = /^[a-z0-9]([-a-z0-9]{0,61}[a-z0-9])?$/;

export function openSearch() {
  openPicker('Search pages, kinds and objects', (text, show, signal) => {
    const groups = [matchingPages(text.toLowerCase())];
    show(groups.flat());
    if (text.length < MIN_SEARCH_LENGTH) return;
    for (const [index, resource] of SEARCHED_KINDS.entries()) {
      const setRows = (/** @type {Row[]} */ rows) => {
        groups[index + 1] = rows.map((row) => objectOption(resource, row));
        show(groups.flat());
      };
      // A kind that the user may not list has no results.
      watchTable(
        { resource, namespace: selectedNamespace.value, search: text, limit: MAX_MATCHES_PER_KIND },
        { next: ({ rows }) => setRows(rows), error: () => setRows([]), signal },
      );
    }
  });
}

export function openNamespacePicker() {
  openPicker('Select a namespace', (text, show, signal) => {
    const showNames = (/** @type {string[]} */ names) => {
      // A user who may not list namespaces can still type the name of one.
      const typed = NAMESPACE_NAME.test(text) && names.length === 0 ? [text] : [];
      show([...(text ? [] : ['']), ...names, ...typed].map(namespaceOption));
    };
    showNames([]);
    watchTable(
      { resource: 'namespaces', search: text, limit: MAX_NAMESPACES },
      { next: ({ rows }) => showNames(rows.map(({ name }) => name)), error: () => showNames([]), signal },
    );
  });
}

/**
 * @param {string} text
 * @returns {Option[]}
 */
function matchingPages(text) {
  const sections = SECTIONS.filter(({ label }) => label.toLowerCase().startsWith(text));
  const pages = sections.map(({ page, label, icon }) => ({ label, icon, choose: () => navigate(listUrl(page)) }));
  const kinds = resources
    .filter(({ resource }) => text && !sections.some(({ page }) => page === resource))
    .filter((kind) => matchRank(kind, text) >= 0)
    .sort((a, b) => matchRank(a, text) - matchRank(b, text))
    .map((kind) => ({
      label: pluralName(kind),
      detail: kind.group,
      icon: iconOf(kind.resource),
      choose: () => navigate(listUrl(kind.resource)),
    }));
  return [...pages, ...kinds];
}

/**
 * Returns 0 for an exact name, 1 for a prefix, 2 for a match at a later word of the kind, and -1 for none.
 * @param {Resource} resource
 * @param {string} text
 */
function matchRank(resource, text) {
  const { plural, kind, shortNames } = resource;
  const words = pluralName(resource).split(/(?=[A-Z])/);
  return [
    shortNames.includes(text) || kind.toLowerCase() === text,
    plural.startsWith(text),
    words.some((_, index) => words.slice(index).join('').toLowerCase().startsWith(text)),
  ].indexOf(true);
}

/**
 * @param {string} resource
 * @param {Row} row
 * @returns {Option}
 */
function objectOption(resource, { namespace, name }) {
  const detail = [findResource(resource)?.kind, namespace].filter(Boolean).join(' · ');
  return {
    label: name,
    detail,
    icon: iconOf(resource),
    choose: () => navigate(objectUrl({ resource, namespace, name })),
  };
}

/** @param {string} resource */
function iconOf(resource) {
  return sectionOf(resource)?.icon ?? 'list';
}

/**
 * @param {string} namespace
 * @returns {Option}
 */
function namespaceOption(namespace) {
  const [, page, objectPath] = location.pathname.split('/');
  // An object's page belongs to one namespace, so the selection leads to the list of its kind.
  const url = objectPath ? listUrl(page, { ns: namespace }) : currentUrlWith({ ns: namespace });
  const detail = namespace === selectedNamespace.value ? 'selected' : '';
  return { label: namespace || 'All namespaces', detail, icon: 'folder', choose: () => navigate(url) };
}
