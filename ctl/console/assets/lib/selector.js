// Kubernetes label selectors: https://kubernetes.io/docs/concepts/overview/working-with-objects/labels/#label-selectors

/**
 * @typedef {{ key: string, operator: 'In' | 'NotIn' | 'Exists' | 'DoesNotExist', values?: string[] }} Requirement
 * @typedef {{ matchLabels?: Record<string, string>, matchExpressions?: Requirement[] }} Selector An empty selector matches everything.
 */

/**
 * @param {Selector | undefined} selector
 * @param {Record<string, string>} labels
 */
export function matchesSelector({ matchLabels = {}, matchExpressions = [] } = {}, labels) {
  return (
    Object.entries(matchLabels).every(([key, value]) => labels[key] === value) &&
    matchExpressions.every(({ key, operator, values = [] }) => {
      const exists = Object.hasOwn(labels, key);
      const listed = exists && values.includes(labels[key]);
      return { In: listed, NotIn: !listed, Exists: exists, DoesNotExist: !exists }[operator];
    })
  );
}

/**
 * Returns the selector in the syntax of `ctl get -l`.
 * @param {Selector | undefined} selector
 */
export function formatSelector({ matchLabels = {}, matchExpressions = [] } = {}) {
  const expressions = matchExpressions.map(
    ({ key, operator, values = [] }) =>
      ({ In: `${key} in (${values})`, NotIn: `${key} notin (${values})`, Exists: key, DoesNotExist: `!${key}` })[
        operator
      ],
  );
  return [...Object.entries(matchLabels).map(([key, value]) => `${key}=${value}`), ...expressions].join(',');
}
