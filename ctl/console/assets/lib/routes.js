// The kinds that route requests to Services, and the formats of their request metrics.

export const GATEWAYS = 'gateways.gateway.networking.k8s.io';

/** @type {Record<string, string | undefined>} The kinds with request metrics, by resource ID. The CRDs may not be installed. */
export const ROUTE_KINDS = {
  ingresses: 'Ingress',
  'httproutes.gateway.networking.k8s.io': 'HTTPRoute',
  'grpcroutes.gateway.networking.k8s.io': 'GRPCRoute',
};

const THREE_DIGITS = new Intl.NumberFormat('en-US', { maximumSignificantDigits: 3 });

/** @param {number} perSecond */
export function formatRate(perSecond) {
  return `${THREE_DIGITS.format(perSecond < 1 ? Number(perSecond.toPrecision(2)) : perSecond)}/s`;
}

/** @param {number} seconds */
export function formatLatency(seconds) {
  return seconds < 1 ? `${THREE_DIGITS.format(seconds * 1000)} ms` : `${THREE_DIGITS.format(seconds)} s`;
}

/**
 * Unlike `formatPercent`, it never rounds a few errors to 0%.
 * @param {number} fraction
 */
export function formatShare(fraction) {
  return `${THREE_DIGITS.format(fraction * 100)}%`;
}
