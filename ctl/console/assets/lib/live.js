// Values that change over time, and regions of a page that follow them.

import { poll } from '../api.js';
import { h, update } from './dom.js';
import { childController } from './router.js';

/** @import { ApiError } from '../api.js' */
/** @import { Observer } from '../api-types.js' */
/** @import { Child } from './dom.js' */

/**
 * The latest result of a watch, a poll or a user's choice. While it is loading, it has neither a value nor an error.
 * @template T
 */
export class Live {
  /** @type {T | undefined} */
  value;
  /** @type {ApiError | undefined} */
  error;
  /** @type {Set<() => void>} */
  #listeners = new Set();

  /** @param {T} [value] */
  constructor(value) {
    this.value = value;
  }

  get loading() {
    return this.value === undefined && !this.error;
  }

  /** @param {T} value */
  set(value) {
    this.value = value;
    this.error = undefined;
    this.notify();
  }

  /** Reports a change inside the value. */
  notify() {
    for (const listener of this.#listeners) listener();
  }

  /**
   * Calls `listener` after each change.
   * @param {() => void} listener
   * @param {AbortSignal} signal
   */
  subscribe(listener, signal) {
    if (signal.aborted) return;
    this.#listeners.add(listener);
    signal.addEventListener('abort', () => this.#listeners.delete(listener));
  }

  /**
   * Returns an observer that stores a stream's results here. An error keeps the last value.
   * @param {AbortSignal} signal
   * @returns {Observer<T>}
   */
  observer(signal) {
    const fail = (/** @type {ApiError} */ error) => {
      this.error = error;
      this.notify();
    };
    return { next: (value) => this.set(value), error: fail, signal };
  }
}

/**
 * Follows a watch of `api.js`, as in `watched(watchObjects, { resource: 'pods' }, signal)`.
 * @template Query, T
 * @param {(query: Query, observer: Observer<T>) => void} watch
 * @param {NoInfer<Query>} query
 * @param {AbortSignal} signal
 */
export function watched(watch, query, signal) {
  const live = /** @type {Live<T>} */ (new Live());
  watch(query, live.observer(signal));
  return live;
}

/**
 * Like {@link watched}, with a query that can change. The previous value stays until the new query has a result.
 * @template Query, T
 * @param {(query: Query, observer: Observer<T>) => void} watch
 * @param {NoInfer<Query>} query
 * @param {AbortSignal} signal
 */
export function adjustable(watch, query, signal) {
  const live = /** @type {Live<T>} */ (new Live());
  /** @type {AbortController | undefined} */
  let current;
  const change = (/** @type {Partial<Query>} */ changes) => {
    const previous = current;
    current = childController(signal);
    query = { ...query, ...changes };
    watch(query, live.observer(current.signal));
    previous?.abort();
  };
  change({});
  return { live, change };
}

/** For data that has no watch, such as usage and explanations. */
export const POLL_INTERVAL_MS = 5000;

/**
 * Repeats a read of `api.js`.
 * @template T
 * @param {() => Promise<T>} load
 * @param {AbortSignal} signal
 */
export function polled(load, signal) {
  const live = /** @type {Live<T>} */ (new Live());
  poll(load, POLL_INTERVAL_MS, live.observer(signal));
  return live;
}

/**
 * Runs a read now, and again whenever `source` changes. At most one read is in flight.
 * @template T
 * @param {() => Promise<T>} load
 * @param {Live<any>} source
 * @param {AbortSignal} signal
 */
export function reloaded(load, source, signal) {
  const live = /** @type {Live<T>} */ (new Live());
  const { next, error } = live.observer(signal);
  let running = false;
  let outdated = false;
  const run = async () => {
    outdated = true;
    if (running) return;
    running = true;
    while (outdated && !signal.aborted) {
      outdated = false;
      await load().then(next, error);
    }
    running = false;
  };
  source.subscribe(run, signal);
  run();
  return live;
}

/**
 * Renders `render()` into `container` now and after changes of the sources, at most once per frame.
 * @template {Element} Container
 * @param {Container} container
 * @param {Live<any>[]} sources
 * @param {AbortSignal} signal
 * @param {() => Child} render
 */
export function bind(container, sources, signal, render) {
  let frame = 0;
  const draw = () => {
    frame = 0;
    if (!signal.aborted) update(container, render());
  };
  const schedule = () => (frame ||= requestAnimationFrame(draw));
  for (const source of sources) source.subscribe(schedule, signal);
  draw();
  return container;
}

/**
 * Like {@link bind}, in a new container that does not affect the layout.
 * @param {Live<any>[]} sources
 * @param {AbortSignal} signal
 * @param {() => Child} render
 */
export function region(sources, signal, render) {
  return bind(h('div', { class: 'region' }), sources, signal, render);
}
