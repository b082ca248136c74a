// Formats durations, sizes and counts, and parses Kubernetes quantities.

const BYTE_UNITS = ['B', 'KiB', 'MiB', 'GiB', 'TiB', 'PiB'];

/** @type {Record<string, number>} */
const QUANTITY_SUFFIXES = {
  n: 1e-9,
  u: 1e-6,
  m: 1e-3,
  k: 1e3,
  M: 1e6,
  G: 1e9,
  T: 1e12,
  P: 1e15,
  E: 1e18,
  Ki: 2 ** 10,
  Mi: 2 ** 20,
  Gi: 2 ** 30,
  Ti: 2 ** 40,
  Pi: 2 ** 50,
  Ei: 2 ** 60,
};

/** @param {number} seconds */
export function formatDuration(seconds) {
  if (seconds < 120) return `${Math.max(0, Math.floor(seconds))}s`;
  if (seconds < 2 * 3600) return `${Math.floor(seconds / 60)}m`;
  if (seconds < 48 * 3600) return `${Math.floor(seconds / 3600)}h`;
  return `${Math.floor(seconds / 86400)}d`;
}

/** @param {number} bytes */
export function formatBytes(bytes) {
  const power = Math.min(Math.floor(Math.log2(Math.max(bytes, 1)) / 10), BYTE_UNITS.length - 1);
  const value = bytes / 1024 ** power;
  return `${Number(value.toFixed(value < 10 ? 1 : 0))} ${BYTE_UNITS[power]}`;
}

/**
 * Formats CPU time as Kubernetes does: `250m` or `1.5`.
 * @param {number} cores
 */
export function formatCores(cores) {
  return cores < 1 ? `${Math.round(cores * 1000)}m` : String(Number(cores.toFixed(2)));
}

/** @param {number} fraction */
export function formatPercent(fraction) {
  return `${Math.round(fraction * 100)}%`;
}

/** @param {number} count */
export function formatCount(count) {
  return count.toLocaleString('en-US');
}

/**
 * Returns `1 pod` or `2 pods`.
 * @param {number} count
 * @param {string} singular
 * @param {string} [plural]
 */
export function countOf(count, singular, plural = `${singular}s`) {
  return `${formatCount(count)} ${count === 1 ? singular : plural}`;
}

/**
 * Returns the value of a quantity such as `500m` or `1Gi` in cores or bytes, or 0 if there is none.
 * @param {string | number | undefined} quantity
 */
export function parseQuantity(quantity) {
  const match = /^([+-]?[\d.]+(?:[eE][+-]?\d+)?)([a-zA-Z]*)$/.exec(String(quantity));
  return match ? Number(match[1]) * (QUANTITY_SUFFIXES[match[2]] ?? 1) : 0;
}
