// The kinds that the cluster serves.

import { listResources } from '../api.js';

/** @import { Resource } from '../api-types.js' */

/** @type {Resource[]} */
export let resources = [];

/** Loads the kinds. The shell calls it before the first page; later calls find new CRDs. */
export async function loadCatalog() {
  resources = await listResources();
  return resources;
}

/** @param {string} id */
export function findResource(id) {
  return resources.find(({ resource }) => resource === id);
}

/**
 * Finds a kind by its name in any case, as in `ReplicaSet` or `pod`.
 * @param {string} kind
 * @param {string} [apiVersion] Distinguishes kinds of the same name.
 */
export function findKind(kind, apiVersion) {
  const matches = resources.filter((resource) => resource.kind.toLowerCase() === kind.toLowerCase());
  return matches.find(({ group }) => apiVersion?.startsWith(`${group}/`)) ?? matches.at(0);
}

/**
 * Returns the plural in the capitalization of the kind, such as `NetworkPolicies`.
 * @param {Resource} resource
 */
export function pluralName({ kind, plural }) {
  let common = 0;
  while (common < plural.length && kind[common]?.toLowerCase() === plural[common]) common++;
  return kind.slice(0, common) + plural.slice(common);
}
