// The driver, the attachments and the usage of claims with CSI volumes.

import { getUsageHistory, poll, watchObjects } from '../../api.js';
import { h } from '../../lib/dom.js';
import { formatBytes } from '../../lib/format.js';
import { Live, region, watched } from '../../lib/live.js';
import { childController } from '../../lib/router.js';
import { objectLink } from '../../lib/urls.js';
import { meter, status } from '../../ui/badge.js';
import { card, facts } from '../../ui/layout.js';

/** @import { Item, Query, UsageHistory } from '../../api-types.js' */
/** @import { Subject } from '../../object/page.js' */
/** @typedef {ReturnType<typeof claimVolumes>} ClaimVolumes */

const PROVISIONER = 'volume.kubernetes.io/storage-provisioner';
/** A node queries a driver once per minute. */
const USAGE_INTERVAL_MS = 30_000;
/** The most pods or attachments that are listed for one claim. */
const MAX_LISTED = 10;
const POD_FIELDS = ['spec.nodeName', 'spec.volumes', 'status.phase'];

/**
 * Looks up the objects behind claims. Each watch starts at its first use. Render again when `changes` notifies.
 * @param {string} namespace
 * @param {AbortSignal} signal
 */
export function claimVolumes(namespace, signal) {
  const changes = new Live();
  /**
   * @param {Query & { select: string[] }} query
   * @param {(item: Item) => string[]} keys
   */
  const lazyIndex = (query, keys) => {
    /** @type {Map<string, Item[]>} */
    const index = new Map();
    /** @type {Live<Item[]> | undefined} */
    let source;
    const rebuild = () => {
      index.clear();
      for (const item of source?.value ?? [])
        for (const key of keys(item)) index.set(key, [...(index.get(key) ?? []), item].slice(0, MAX_LISTED));
      changes.notify();
    };
    return (/** @type {string} */ key) => {
      if (!source) (source = watched(watchObjects, query, signal)).subscribe(rebuild, signal);
      return index.get(key) ?? [];
    };
  };
  const volumes = lazyIndex({ resource: 'persistentvolumes', select: ['metadata.uid', 'spec'] }, ({ name }) => [name]);
  const attachments = lazyIndex({ resource: 'volumeattachments', select: ['spec', 'status'] }, ({ object }) => [
    object.spec.source?.persistentVolumeName ?? '',
  ]);
  const users = lazyIndex({ resource: 'pods', namespace, select: POD_FIELDS }, usedClaims);
  const volume = (/** @type {Item} */ claim) => volumes(claim.object.spec.volumeName)[0]?.object;
  const pods = (/** @type {Item} */ claim) => users(`${claim.namespace}/${claim.name}`);
  return {
    changes,
    volume,
    pods,
    attachments: (/** @type {Item} */ claim) => attachments(claim.object.spec.volumeName),
    /** @type {(claim: Item) => string | undefined} A user who may not list volumes gets the claim's provisioner. */
    driver: (claim) =>
      volume(claim) ? volume(claim).spec.csi?.driver : claim.object.metadata?.annotations?.[PROVISIONER],
    usage: usageLookup(pods, changes, signal),
  };
}

/**
 * @param {Subject} subject A PersistentVolumeClaim.
 * @param {AbortSignal} signal
 */
export function csiVolumeCard(subject, signal) {
  const details = claimVolumes(subject.ref.namespace, signal);
  return region([subject.changes, details.changes], signal, () => {
    const claim = subject.item;
    if (!details.driver(claim)) return null;
    const podLine = (/** @type {Item} */ pod) =>
      h('div', null, objectLink({ resource: 'pods', ...pod }), ` on ${pod.object.spec.nodeName}`);
    return card(
      { title: 'CSI volume' },
      facts([
        ['Driver', details.driver(claim)],
        ['Volume handle', details.volume(claim)?.spec.csi.volumeHandle],
        ['Attachments', details.attachments(claim).map(attachmentLine)],
        ['Used by', details.pods(claim).map(podLine)],
        ['Usage', usageMeter(claim, details.usage(claim))],
      ]),
    );
  });
}

/**
 * @param {Item} claim
 * @param {{ used: number, capacity: number } | undefined} usage
 */
export function usageMeter(claim, usage) {
  if (!usage) return h('span', { class: 'muted' }, 'Not measured');
  const { used, capacity } = usage;
  return meter(
    capacity && used / capacity,
    `Usage of ${claim.name}`,
    `${formatBytes(used)} of ${formatBytes(capacity)}`,
  );
}

/** @param {Item} attachment */
export function attachmentLine({ health, object: { spec, status: { attached, attachError, detachError } = {} } }) {
  const isDetaching = health === 'terminating';
  const error = isDetaching ? detachError : attachError;
  const label = isDetaching ? 'Detaching from' : attached ? 'Attached to' : 'Attaching to';
  const tone = error ? 'error' : attached && !isDetaching ? 'ok' : 'warning';
  return h('div', { title: error?.message }, status(`${label} ${spec.nodeName}`, tone));
}

/**
 * Returns the claims of a scheduled, unfinished pod, as NAMESPACE/NAME.
 * @param {Item} pod
 */
function usedClaims({ namespace, name, object: { spec, status } }) {
  if (!spec?.nodeName || ['Succeeded', 'Failed'].includes(status?.phase)) return [];
  /** @type {{ name: string, ephemeral?: object, persistentVolumeClaim?: { claimName: string } }[]} */
  const volumes = spec.volumes ?? [];
  const claims = volumes.map((volume) =>
    volume.ephemeral ? `${name}-${volume.name}` : volume.persistentVolumeClaim?.claimName,
  );
  return [...new Set(claims)].filter(Boolean).map((claim) => `${namespace}/${claim}`);
}

/**
 * Only the node of a running pod knows the usage of a CSI volume. Each poll stops with its pod.
 * @param {(claim: Item) => Item[]} pods
 * @param {Live<unknown>} changes
 * @param {AbortSignal} signal
 */
function usageLookup(pods, changes, signal) {
  /** @type {Map<string, Live<UsageHistory>>} */
  const histories = new Map();
  return (/** @type {Item} */ claim) => {
    const runningPod = () => pods(claim).find(({ object }) => object.status?.phase === 'Running')?.name;
    const [name, key] = [runningPod(), `${claim.namespace}/${claim.name}`];
    if (name && !histories.has(key)) {
      const history = /** @type {Live<UsageHistory>} */ (new Live());
      const polling = childController(signal);
      histories.set(key, history);
      history.subscribe(() => changes.notify(), polling.signal);
      changes.subscribe(() => {
        if (runningPod() === name) return;
        polling.abort();
        histories.delete(key);
        changes.notify();
      }, polling.signal);
      poll(
        () => getUsageHistory({ namespace: claim.namespace, name }),
        USAGE_INTERVAL_MS,
        history.observer(polling.signal),
      );
    }
    return histories.get(key)?.value?.volumes.find((volume) => volume.claim === claim.name);
  };
}
