// Manifests and locators that the tests of several pages share.

import { get } from 'node:http';
import { ctl, shellPod } from './harness.js';

export const SLEEP = 'exec sleep 3600';

/**
 * Returns a Deployment whose pods have the label `app=NAME` and run a shell script.
 * @param {string} name
 * @param {number} replicas
 * @param {string} [script]
 * @param {object} [podSpec] Further fields of the pods.
 */
export function deployment(name, replicas, script = SLEEP, podSpec = {}) {
  const labels = { app: name };
  const template = { metadata: { labels }, spec: { ...shellPod(name, script).spec, ...podSpec } };
  return {
    apiVersion: 'apps/v1',
    kind: 'Deployment',
    metadata: { name },
    spec: { replicas, selector: { matchLabels: labels }, template },
  };
}

/**
 * Returns the claim `data` of 4 MiB, and a pod that is ready once it has written 1 MiB to it.
 * @param {string} name
 * @param {object} [podSpec] Further fields of the pod.
 */
export function podWithVolume(name, podSpec = {}) {
  const pod = shellPod(name, `head -c 1048576 /dev/zero >/data/file; sync /data/file; touch /tmp/written; ${SLEEP}`, {
    volumeMounts: [{ name: 'data', mountPath: '/data' }],
    startupProbe: { exec: { command: ['test', '-e', '/tmp/written'] }, periodSeconds: 1, failureThreshold: 60 },
  });
  const volumes = [{ name: 'data', persistentVolumeClaim: { claimName: 'data' } }];
  const spec = { accessModes: ['ReadWriteOnce'], resources: { requests: { storage: '4Mi' } } };
  return [
    { apiVersion: 'v1', kind: 'PersistentVolumeClaim', metadata: { name: 'data' }, spec },
    { ...pod, spec: { ...pod.spec, volumes, ...podSpec } },
  ];
}

/**
 * @param {string} name
 * @param {Record<string, string>} [data]
 * @param {object} [metadata]
 */
export function configMap(name, data = {}, metadata = {}) {
  return { apiVersion: 'v1', kind: 'ConfigMap', metadata: { name, ...metadata }, data };
}

/**
 * Reads an object with `ctl`, to check the effect of an action independently of the page.
 * @param {string} namespace
 * @param {string} object Such as `deployment/web`.
 */
export function read(namespace, object) {
  return JSON.parse(ctl(`get -n ${namespace} ${object} -o json`));
}

/** Resolves to the status of a request, or to 0 while the node does not listen. */
export function request(address, host) {
  return new Promise((resolve) => {
    get({ host: address, headers: { host }, agent: false }, (response) => resolve(response.resume().statusCode)).on(
      'error',
      () => resolve(0),
    );
  });
}

/** @param {import('playwright-core').Page | import('playwright-core').Locator} scope */
export const button = (scope, name) => scope.getByRole('button', { name, exact: true });
/** @param {import('playwright-core').Page | import('playwright-core').Locator} scope */
export const link = (scope, name) => scope.getByRole('link', { name, exact: true });
/** @param {import('playwright-core').Page} page */
export const section = (page, name) => page.getByRole('region', { name, exact: true });
/** @param {import('playwright-core').Page} page */
export const row = (page, name) => page.getByRole('row').filter({ has: link(page, name) });

/**
 * Clicks a button of the open dialog, and waits until the dialog has closed.
 * @param {import('playwright-core').Page} page
 * @param {string} label
 */
export async function confirm(page, label) {
  await button(page.getByRole('dialog'), label).click();
  await page.getByRole('dialog').waitFor({ state: 'detached' });
}

/**
 * Opens another page as a link does, which is much cheaper than loading the console again.
 * @param {import('playwright-core').Page} page
 * @param {string} url
 */
export async function visit(page, url) {
  const previous = await page.locator('main > .page:has(h1)').elementHandle();
  await page.evaluate(async (url) => (await import('/assets/lib/router.js')).navigate(url), url);
  await previous.waitForElementState('hidden');
}
