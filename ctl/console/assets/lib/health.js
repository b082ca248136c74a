// The colour, name and order of each health state.

/** @import { Health, Summary } from '../api-types.js' */
/** @import { Tone } from '../ui/badge.js' */

/** @type {Record<Health, { tone: Tone, label: string, rank: number }>} */
export const HEALTH = {
  error: { tone: 'error', label: 'Failing', rank: 0 },
  waiting: { tone: 'warning', label: 'Waiting', rank: 1 },
  terminating: { tone: 'info', label: 'Terminating', rank: 2 },
  ok: { tone: 'ok', label: 'Healthy', rank: 3 },
  done: { tone: 'neutral', label: 'Completed', rank: 4 },
};

/** @param {Summary} item */
export function needsAttention({ health }) {
  return health === 'error' || health === 'waiting';
}

/**
 * Orders by namespace, then name.
 * @param {Summary} a
 * @param {Summary} b
 */
export function byName(a, b) {
  return compare(a.namespace, b.namespace) || compare(a.name, b.name);
}

/**
 * Orders the worst health first, then by name.
 * @param {Summary} a
 * @param {Summary} b
 */
export function worstFirst(a, b) {
  return HEALTH[a.health].rank - HEALTH[b.health].rank || byName(a, b);
}

/**
 * @param {string} a
 * @param {string} b
 */
function compare(a, b) {
  return a < b ? -1 : Number(a > b);
}
