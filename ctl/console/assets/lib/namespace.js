// The selected namespace. List pages have it in the `ns` parameter; an object's page keeps the previous selection for its links.

import { Live } from './live.js';

const STORAGE_KEY = 'bulkhead.namespace';

/** Empty for all namespaces, and undefined before the first page of this browser tab. */
export const selectedNamespace = new Live(sessionStorage.getItem(STORAGE_KEY) ?? undefined);

/** @param {string} namespace */
export function rememberNamespace(namespace) {
  sessionStorage.setItem(STORAGE_KEY, namespace);
  selectedNamespace.set(namespace);
}

/**
 * Describes a scope for use in a sentence.
 * @param {string | undefined} namespace
 */
export function inNamespace(namespace) {
  return namespace ? `in the namespace ${namespace}` : 'in any namespace';
}
