// A section with a live table, such as the pods of a workload.

import { findResource } from '../lib/catalog.js';
import { region } from '../lib/live.js';
import { card } from './layout.js';
import { liveTable, rowCount } from './live-table.js';

/** @import { LiveTableOptions } from './live-table.js' */

/**
 * @param {string} title
 * @param {string} id The ID of a built-in resource.
 * @param {Omit<LiveTableOptions, 'resource'>} options
 * @param {AbortSignal} signal
 */
export function tableCard(title, id, options, signal) {
  const resource = findResource(id);
  if (!resource) return null;
  const { element, table } = liveTable({ resource, view: { sort: 'HEALTH' }, ...options }, signal);
  return card({ title, note: region([table], signal, () => rowCount(table.value)), flush: true }, element);
}
