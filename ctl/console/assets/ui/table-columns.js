// Turns the text columns of `ctl get -o wide` into cells with links, status markers and live ages.

import { classes, h } from '../lib/dom.js';
import { HEALTH } from '../lib/health.js';
import { objectLink, rowLink } from '../lib/urls.js';
import { age, status } from './badge.js';

/** @import { Resource, Row, Table } from '../api-types.js' */
/** @import { Column } from './table.js' */
/** @typedef {Column<Row> & { name: string }} TableColumn `name` is the server's name of the column. */

const ACRONYMS = /\b(ip|ips|cpu|os|cidr|tls|url|id)\b/gi;
const EMPTY_CELLS = new Set(['', '<none>', '<unset>', '-']);
/** These columns can be long, so they shrink before the table scrolls. */
const FLEXIBLE_COLUMNS = new Set(['REASON', 'MESSAGE', 'SELECTOR', 'IMAGES', 'PATH']);
/** The names that run words together. */
const LABELS = new Map([
  ['UP-TO-DATE', 'Up to date'],
  ['STORAGECLASS', 'Class'],
  ['RECLAIMPOLICY', 'Reclaim policy'],
  ['VOLUMEBINDINGMODE', 'Binding mode'],
  ['ALLOWVOLUMEEXPANSION', 'Expandable'],
  ['VOLUMEATTRIBUTESCLASS', 'Attributes class'],
  ['VOLUMEMODE', 'Mode'],
]);

/**
 * @param {Resource} resource
 * @param {Table} table
 * @param {boolean} allNamespaces
 * @returns {TableColumn[]}
 */
export function tableColumns(resource, table, allNamespaces) {
  /** @type {TableColumn[]} */
  const columns = table.columns.map(({ name, wide }, index) => ({
    name,
    label: columnLabel(name),
    className: classes(name === 'AGE' && 'number', wide && 'optional', FLEXIBLE_COLUMNS.has(name) && 'flexible'),
    cell: (row) => renderCell(resource, name, row.cells[index], row),
  }));
  if (resource.namespaced && allNamespaces) {
    columns.splice(1, 0, {
      name: 'NAMESPACE',
      label: 'Namespace',
      className: 'optional muted',
      cell: (row) => row.namespace,
    });
  }
  return columns.sort((a, b) => Number(a.name === 'AGE') - Number(b.name === 'AGE'));
}

/**
 * Converts `CLUSTER-IP` to `Cluster IP`.
 * @param {string} name
 */
export function columnLabel(name) {
  const words = name.slice(0, 1) + name.slice(1).toLowerCase();
  return LABELS.get(name) ?? words.replaceAll('-', ' ').replace(ACRONYMS, (acronym) => acronym.toUpperCase());
}

/** @param {string} text */
export function isEmptyCell(text) {
  return EMPTY_CELLS.has(text);
}

/**
 * @param {Resource} resource
 * @param {string} column
 * @param {string} text
 * @param {Row} row
 */
function renderCell({ resource, custom }, column, text, row) {
  if (column === 'NAME') return rowLink({ resource, namespace: row.namespace, name: row.name });
  if (column === 'AGE') return age(row.time * 1000);
  if (isEmptyCell(text)) return h('span', { class: 'muted' }, '–');
  if (!custom && column === 'NODE') return objectLink({ resource: 'nodes', name: text });
  if (!custom && column === (row.status ? 'STATUS' : 'READY')) return status(text, HEALTH[row.health].tone);
  return h('span', { title: text }, text);
}
