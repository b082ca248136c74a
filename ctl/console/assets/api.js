// The operations of `ctl ui`. A promise rejects with an `ApiError`. Reads wait for a lost connection; writes fail.

/** @import * as T from './api-types.js' */

import { ApiError, openStream } from './api-socket.js';

export { ApiError, watchConnection } from './api-socket.js';

/**
 * @param {string} method
 * @param {object} params
 * @param {'repeat' | 'fail'} onReconnect
 * @returns {Promise<any>}
 */
function call(method, params, onReconnect) {
  return new Promise((next, error) => {
    openStream(method, params, { next, error, signal: new AbortController().signal }, onReconnect);
  });
}

/** @type {(method: string, params?: object) => Promise<any>} */
const read = (method, params = {}) => call(method, params, 'repeat');
/** @type {(method: string, params: object) => Promise<any>} */
const write = (method, params) => call(method, params, 'fail');

/**
 * Repeats a read that has no watch, while the tab is visible. It continues after an error, except `forbidden`.
 * @template V
 * @param {() => Promise<V>} load
 * @param {number} intervalMs
 * @param {T.Observer<V>} observer
 */
export function poll(load, intervalMs, observer) {
  const repeat = () => setTimeout(() => (document.hidden && !observer.signal.aborted ? repeat() : run()), intervalMs);
  const run = () => {
    if (observer.signal.aborted) return;
    load().then(
      (value) => {
        repeat();
        if (!observer.signal.aborted) observer.next(value);
      },
      (error) => {
        if (!(error instanceof ApiError)) throw error;
        if (error.code !== 'forbidden') repeat();
        if (!observer.signal.aborted) observer.error(error);
      },
    );
  };
  run();
}

/**
 * Watches a window of a table. To change the view, abort and watch again: the server keeps the objects, so that is fast.
 * @param {T.Query & T.TableView} query
 * @param {T.Observer<T.Table>} observer
 */
export function watchTable(query, observer) {
  openStream('table', query, observer, 'repeat');
}

/**
 * Watches all objects of a query. The observer receives the whole list after each change; only the changes are transferred.
 * @param {T.Query & {select?: string[]}} query `select` lists dotted paths, such as `metadata.labels` or `spec`, or `*` for the whole
 *   object. A path continues into each element of a list. Without `select`, `object` is null, which is much cheaper for many pods.
 * @param {T.Observer<T.Item[]>} observer
 */
export function watchObjects(query, observer) {
  /** @type {Map<string, T.Item>} */
  const items = new Map();
  /** @param {{reset: boolean, changed: T.Item[], removed: [string, string][], more: boolean}} delta */
  const next = (delta) => {
    if (delta.reset) items.clear();
    for (const [namespace, name] of delta.removed) items.delete(`${namespace}/${name}`);
    for (const item of delta.changed) items.set(`${item.namespace}/${item.name}`, item);
    if (!delta.more) observer.next([...items.values()]);
  };
  openStream('objects', query, { ...observer, next }, 'repeat');
}

/**
 * Watches one whole object. The value is null while the object does not exist.
 * @param {T.Ref} ref
 * @param {T.Observer<T.Item | null>} observer
 */
export function watchObject({ resource, namespace, name }, observer) {
  const query = { resource, namespace: namespace ?? '', fields: `metadata.name=${name}`, select: ['*'] };
  watchObjects(query, { ...observer, next: (items) => observer.next(items[0] ?? null) });
}

/** @type {() => Promise<T.Session>} */
export const getSession = () => read('session');

/** @type {() => Promise<T.Resource[]>} CRDs are omitted if the user may not list them. */
export const listResources = () => read('resources');

/** @type {(permissions: T.Permission[]) => Promise<boolean[]>} At most 32 permissions. */
export const canI = (permissions) => read('canI', { permissions });

/** @type {(ref: T.Ref) => Promise<T.Reason[]>} */
export const why = (ref) => read('why', ref);

/** @type {() => Promise<{clusterId: string, schemaLevel: number, members: T.Member[]}>} */
export const getMembers = () => read('members');

/** @type {(query: {resource: 'pods' | 'nodes', namespace?: string, labels?: string}) => Promise<T.Usage[]>} */
export const getUsage = (query) => read('usage', query);

/** @type {(ref: T.Ref, options?: {reveal?: boolean}) => Promise<string>} `reveal` includes the values of a Secret. */
export const getYaml = (ref, options) => read('yaml', { ref, ...options });

/** @type {(ref: T.Ref) => Promise<string>} The YAML without the status. It reveals the values of a Secret. */
export const getEditableYaml = (ref) => read('editableYaml', ref);

/** @type {(ref: {namespace: string, name: string}, key: string) => Promise<{value: string, binary: boolean}>} Binary values are base64. */
export const revealSecret = (ref, key) => read('secretValue', { ...ref, key });

/** @type {(draft: T.Draft) => Promise<T.Applied>} A dry run. `ApiError.problems` has the errors with their lines. */
export const preview = (draft) => read('apply', { ...draft, dryRun: true });

/** @type {(draft: T.Draft) => Promise<T.Applied>} */
export const apply = (draft) => write('apply', draft);

/** @type {(ref: T.Ref, uid?: string) => Promise<void>} With `uid`, a recreated object of the same name is not deleted. */
export const deleteObject = (ref, uid = '') => write('delete', { ref, uid });

/** @type {(ref: T.Ref) => Promise<T.Change[]>} Oldest first. */
export const getHistory = (ref) => read('history', ref);

/** @type {(ref: T.Ref, from: number, to: number) => Promise<string>} The unified diff of two revisions. Revision 0 is empty. */
export const diffHistory = (ref, from, to) => read('historyDiff', { ref, from, to });

/** @type {(ref: T.Ref, revision: number) => Promise<void>} Restores the object as it was at a revision of `getHistory`. */
export const undo = (ref, revision) => write('undo', { ref, revision });

/** @type {(ref: T.Ref) => Promise<T.Revision[]>} Oldest first. */
export const getRevisions = (ref) => read('revisions', ref);

/** @type {(ref: T.Ref, revision?: number) => Promise<void>} Restores a revision of `getRevisions`, by default the previous one. */
export const rollback = (ref, revision = 0) => write('rollback', { ref, revision });

/** @type {(ref: T.Ref, action: T.RolloutAction, revision: string) => Promise<void>} It fails if another revision has started. */
export const controlRollout = (ref, action, revision) => write('controlRollout', { ref, action, revision });

/** @type {(ref: T.Ref) => Promise<T.FailureLog[]>} It needs the permission to read the logs of pods. */
export const getFailureLogs = (ref) => read('failureLogs', ref);

/** @type {(options: T.BackupOptions) => Promise<void>} Creates a VolumeBackup. */
export const backUp = (options) => write('backUp', options);

/** @type {(query: {namespace: string, repository?: string, claim?: string}) => Promise<T.Snapshots>} */
export const getSnapshots = (query) => read('snapshots', query);

/**
 * Runs `ctl simulate`. The observer receives the progress of `eachNode`, and then the prediction.
 * @param {T.Scenario} scenario
 * @param {T.Observer<T.SimulationProgress | T.Prediction>} observer
 */
export function simulate(scenario, observer) {
  openStream('simulate', scenario, observer, 'fail');
}

/** @type {(ref: T.Ref, replicas: number) => Promise<void>} */
export const scale = (ref, replicas) => write('scale', { ref, replicas });

/** @type {(ref: T.Ref) => Promise<void>} */
export const restart = (ref) => write('restart', ref);

/** @type {(node: string, unschedulable: boolean) => Promise<void>} */
export const cordon = (node, unschedulable) => write('cordon', { node, unschedulable });

/**
 * Cordons a node and evicts its pods. Aborting stops further evictions. An error has one line for each blocking pod.
 * @param {T.DrainOptions} options
 * @param {T.Observer<T.DrainProgress>} observer
 */
export function drain(options, observer) {
  openStream('drain', options, observer, 'fail');
}

/** @type {(pod: T.PodRef) => Promise<{containers: T.Isolation[], findings: T.Finding[]}>} */
export const inspect = (pod) => read('inspect', pod);

/** @type {(pod: T.PodRef) => Promise<T.UsageHistory>} */
export const getUsageHistory = (pod) => read('usageHistory', pod);

/** @type {(query: {kind: string, namespace: string, name?: string}) => Promise<T.RouteMetrics>} */
export const getRouteMetrics = (query) => read('routeMetrics', query);

/**
 * Follows a container's log until the container exits.
 * @param {{pod: T.PodRef, previous: boolean, tail: number}} options
 * @param {T.Observer<T.LogChunk>} observer
 */
export function followLog(options, observer) {
  openStream('logs', options, observer, 'repeat');
}

/**
 * Runs a command with a terminal, and returns the function that sends input to it.
 * @param {{pod: T.PodRef, command: string[], size: {columns: number, rows: number}}} options
 * @param {T.Observer<T.Screen>} observer
 * @returns {(input: T.TerminalInput) => void}
 */
export function openTerminal(options, observer) {
  return openStream('terminal', options, observer, 'fail');
}
