// Maps URLs to pages. Everything that selects a view is in the URL, so every view can be bookmarked.

/**
 * @typedef {object} PageContext
 * @property {Record<string, string>} params The decoded `:name` segments of the route.
 * @property {AbortSignal} signal Aborts when the user leaves the page.
 */
/** @typedef {(context: PageContext) => Node} Page */
/** @typedef {Record<string, string | null | undefined>} Query Empty values are omitted from the URL. */

const NAVIGATED = 'console:navigated';

/** @type {{ url: string, isUnsaved: () => boolean } | undefined} */
let guard;

/**
 * Calls `onNavigate` now and whenever the user follows a link or moves through the browser's history.
 * @param {() => void} onNavigate
 */
export function startRouter(onNavigate) {
  addEventListener('popstate', () => {
    if (mayLeave()) onNavigate();
    else history.pushState(null, '', guard?.url);
  });
  addEventListener('beforeunload', (event) => {
    if (guard?.isUnsaved()) event.preventDefault();
  });
  addEventListener(NAVIGATED, onNavigate);
  document.addEventListener('click', followLink);
  onNavigate();
}

/**
 * Opens another page of the console.
 * @param {string} url
 */
export function navigate(url) {
  if (!mayLeave()) return;
  if (url !== location.pathname + location.search) history.pushState(null, '', url);
  dispatchEvent(new Event(NAVIGATED));
}

/**
 * Asks for confirmation before the user leaves an unsaved edit, until `signal` aborts.
 * @param {() => boolean} isUnsaved
 * @param {AbortSignal} signal
 */
export function guardUnsaved(isUnsaved, signal) {
  guard = { url: location.href, isUnsaved };
  signal.addEventListener('abort', () => (guard = undefined));
}

/** Returns whether the current view may be replaced. The browser's own dialog is used because history events cannot wait. */
export function mayLeave() {
  return !guard?.isUnsaved() || confirm('Discard your unsaved changes?');
}

/**
 * Returns a query parameter of the current URL, or an empty string.
 * @param {string} name
 */
export function getQuery(name) {
  return new URLSearchParams(location.search).get(name) ?? '';
}

/**
 * Records a filter or tab in the URL without rendering the page again.
 * @param {Query} changes
 * @param {'replace' | 'push'} [mode] `push` adds an entry to the browser's history.
 */
export function setQuery(changes, mode = 'replace') {
  history[mode === 'push' ? 'pushState' : 'replaceState'](null, '', currentUrlWith(changes));
}

/**
 * Returns the current URL with some query parameters changed.
 * @param {Query} changes
 */
export function currentUrlWith(changes) {
  return location.pathname + queryString({ ...Object.fromEntries(new URLSearchParams(location.search)), ...changes });
}

/**
 * Builds a URL of the console. Every segment is encoded, so a name cannot change the route or the origin.
 * @param {string[]} segments
 * @param {Query} [query]
 */
export function buildUrl(segments, query = {}) {
  return `/${segments.filter(Boolean).map(encodeURIComponent).join('/')}${queryString(query)}`;
}

/**
 * Returns the parameters of `path` if it matches a pattern such as `/pods/:namespace/:name`.
 * @param {string} pattern
 * @param {string} path
 */
export function matchRoute(pattern, path) {
  const [expected, actual] = [pattern, path].map((text) => text.split('/').filter(Boolean));
  if (expected.length !== actual.length) return undefined;
  /** @type {Record<string, string>} */
  const params = {};
  for (const [index, segment] of expected.entries()) {
    if (segment.startsWith(':')) params[segment.slice(1)] = decodeSegment(actual[index]);
    else if (segment !== actual[index]) return undefined;
  }
  return params;
}

/**
 * Returns a controller that also aborts when `parent` does.
 * @param {AbortSignal} parent
 */
export function childController(parent) {
  const controller = new AbortController();
  if (parent.aborted) controller.abort();
  parent.addEventListener('abort', () => controller.abort(), { signal: controller.signal });
  return controller;
}

/** @param {Query} query */
function queryString(query) {
  const parameters = new URLSearchParams();
  for (const [name, value] of Object.entries(query)) if (value) parameters.set(name, value);
  const text = parameters.toString();
  return text && `?${text}`;
}

/** @param {string} segment */
function decodeSegment(segment) {
  try {
    return decodeURIComponent(segment);
  } catch {
    // A malformed escape names no object, so the page reports "not found".
    return segment;
  }
}

/** @param {MouseEvent} event */
function followLink(event) {
  if (event.defaultPrevented || event.button || event.ctrlKey || event.metaKey || event.shiftKey || event.altKey)
    return;
  const link = event.target instanceof Element ? event.target.closest('a[href^="/"]:not([download], [target])') : null;
  const url = link?.getAttribute('href');
  if (!url) return;
  event.preventDefault();
  navigate(url);
}
