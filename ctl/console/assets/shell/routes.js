// Chooses the page for a URL. A page's code loads on first use.

import { findResource, loadCatalog } from '../lib/catalog.js';
import { h } from '../lib/dom.js';
import { rememberNamespace } from '../lib/namespace.js';
import { getQuery, matchRoute } from '../lib/router.js';
import { button } from '../ui/controls.js';
import { card, pageHeader } from '../ui/layout.js';
import { emptyState } from '../ui/states.js';

/** @import { Page } from '../lib/router.js' */
/** @typedef {() => Promise<{ default: Page }>} PageLoader */

const WORKLOADS = [
  'deployments',
  'statefulsets',
  'daemonsets',
  'replicasets',
  'replicationcontrollers',
  'jobs',
  'cronjobs',
];

/**
 * The first match wins. `:resource` is the ID of a kind.
 * @type {{ pattern: string, load: PageLoader, only?: string[] }[]}
 */
const ROUTES = [
  { pattern: '/', load: () => import('../pages/overview.js') },
  { pattern: '/workloads', load: () => import('../pages/workloads.js') },
  { pattern: '/network', load: () => import('../pages/network.js') },
  { pattern: '/storage', load: () => import('../pages/storage.js') },
  { pattern: '/nodes', load: () => import('../pages/nodes.js') },
  { pattern: '/events', load: () => import('../pages/events.js') },
  { pattern: '/simulate', load: () => import('../pages/simulate.js') },
  { pattern: '/kinds', load: () => import('../pages/kinds.js') },
  { pattern: '/create', load: () => import('../pages/create.js') },
  { pattern: '/nodes/:name', load: () => import('../pages/nodes/node.js') },
  { pattern: '/pods/:namespace/:name', load: () => import('../pod/page.js') },
  { pattern: '/:resource/:namespace/:name', load: () => import('../pages/workloads/workload.js'), only: WORKLOADS },
  { pattern: '/:resource/:namespace/:name', load: () => import('../pages/object.js') },
  { pattern: '/:resource/:name', load: () => import('../pages/object.js') },
  { pattern: '/:resource', load: () => import('../pages/list.js') },
];

let current = new AbortController();

/** Starts to download the current page's code while the session loads. `showPage` reports a failure. */
export function preloadPage() {
  return Promise.allSettled([findRoute()?.load()]);
}

/**
 * Replaces the content of `main` with the page of the current URL.
 * @param {HTMLElement} main
 */
export async function showPage(main) {
  current.abort();
  // The browser's Back button works while a dialog is open.
  for (const dialog of document.querySelectorAll('dialog')) dialog.close();
  const { signal } = (current = new AbortController());
  const route = findRoute();
  if (!route?.params.name) rememberNamespace(getQuery('ns'));
  let page = notFound;
  try {
    // The CRD may be newer than the catalog.
    if (route?.params.resource && !findResource(route.params.resource)) await loadCatalog();
    if (route && isServed(route.params)) page = (await route.load()).default;
  } catch (error) {
    page = () => loadFailure(/** @type {Error} */ (error));
  }
  if (signal.aborted) return;
  main.replaceChildren(page({ params: route?.params ?? {}, signal }));
  main.scrollTop = 0;
  main.focus({ preventScroll: true });
}

function findRoute() {
  for (const { pattern, load, only } of ROUTES) {
    const params = matchRoute(pattern, location.pathname);
    if (params && (!only || only.includes(params.resource))) return { params, load };
  }
  return undefined;
}

/**
 * Checks that the kind exists, and that an object's URL has a namespace exactly if its kind has.
 * @param {Record<string, string>} params
 */
function isServed({ resource, namespace, name }) {
  if (!resource) return true;
  const found = findResource(resource);
  return found !== undefined && (!name || found.namespaced === Boolean(namespace));
}

/** @type {Page} */
function notFound() {
  const action = h('a', { class: 'button', href: '/kinds' }, 'Show all kinds');
  return h(
    'div',
    { class: 'page' },
    pageHeader({ title: 'Page not found' }),
    card(
      {},
      emptyState({ icon: 'search', title: 'Not found', text: `No page or kind matches ${location.pathname}.`, action }),
    ),
  );
}

/** @param {Error} error */
function loadFailure(error) {
  const action = button('Reload', { onClick: () => location.reload() });
  return h(
    'div',
    { class: 'page' },
    card({}, emptyState({ icon: 'offline', title: 'This page did not load', text: error.message, action })),
  );
}
