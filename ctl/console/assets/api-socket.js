// Signs in, and multiplexes all calls and streams of a tab over one WebSocket.
//
// The token is in localStorage, which belongs to one origin. A cookie would also reach every other server on localhost.

/** @import { Connection, ErrorCode, Observer, Problem } from './api-types.js' */

const TOKEN_KEY = 'bulkhead.token';
const PROTOCOL = 'bulkhead.v1';
const RECONNECT_MS = 1000;
/** The server closes the socket after a larger message. */
const MESSAGE_BYTES_MAX = 8 << 20;

export class ApiError extends Error {
  /**
   * @param {ErrorCode} code
   * @param {string} message
   * @param {Problem[]} [problems] The errors of a manifest, with their positions.
   */
  constructor(code, message, problems = []) {
    super(message);
    this.code = code;
    this.problems = problems;
  }
}

/**
 * @typedef {object} Stream
 * @property {string} request
 * @property {Observer<any>} observer
 * @property {'repeat' | 'fail'} onReconnect
 * @property {() => void} close
 */

/** @type {Map<number, Stream>} */
const streams = new Map();
/** @type {Set<(connection: Connection) => void>} */
const listeners = new Set();
/** @type {Connection} */
let connection = { state: 'connecting', message: '' };
/** @type {WebSocket | null} */
let socket = null;
let lastId = 0;

/**
 * Calls `listener` now and after each change of the connection.
 * @param {(connection: Connection) => void} listener
 * @param {AbortSignal} [signal]
 */
export function watchConnection(listener, signal) {
  listeners.add(listener);
  signal?.addEventListener('abort', () => listeners.delete(listener));
  listener(connection);
}

/**
 * Opens a stream, and returns a function that sends input to it.
 * @param {string} method
 * @param {object} params
 * @param {Observer<any>} observer
 * @param {'repeat' | 'fail'} onReconnect Only a request without side effects may be repeated.
 * @returns {(input: object) => void}
 */
export function openStream(method, params, observer, onReconnect) {
  const id = ++lastId;
  const cancel = () => {
    streams.delete(id);
    socket?.send(JSON.stringify({ cancel: id }));
  };
  const close = () => {
    streams.delete(id);
    observer.signal.removeEventListener('abort', cancel);
  };
  const request = JSON.stringify({ open: { id, method, params } });
  if (isTooLarge(request)) {
    queueMicrotask(() => observer.error(tooLarge()));
  } else if (!socket && onReconnect === 'fail' && connection.state !== 'connecting') {
    queueMicrotask(() => observer.error(disconnected()));
  } else if (!observer.signal.aborted) {
    streams.set(id, { request, observer, onReconnect, close });
    observer.signal.addEventListener('abort', cancel);
    socket?.send(request);
  }
  return (input) => {
    const message = JSON.stringify({ input: { id, input } });
    if (isTooLarge(message)) throw tooLarge();
    if (streams.has(id)) socket?.send(message);
  };
}

/** @param {string} message */
function isTooLarge(message) {
  return new TextEncoder().encode(message).length > MESSAGE_BYTES_MAX;
}

function tooLarge() {
  return new ApiError('limit', `The text is larger than ${MESSAGE_BYTES_MAX >> 20} MiB.`);
}

function disconnected() {
  return new ApiError('unavailable', 'The connection to `ctl ui` was lost.');
}

/**
 * @param {Connection['state']} state
 * @param {string} [message]
 */
function setConnection(state, message = '') {
  if (state === connection.state && message === connection.message) return;
  connection = { state, message };
  for (const listener of listeners) listener(connection);
}

/** @param {string | Blob} data A binary message is JSON compressed with gzip. */
async function dispatch(data) {
  const message = await (typeof data === 'string'
    ? JSON.parse(data)
    : new Response(data.stream().pipeThrough(new DecompressionStream('gzip'))).json());
  if ('unreachable' in message) {
    setConnection(message.unreachable ? 'cluster-unreachable' : 'connected', message.unreachable ?? '');
    return;
  }
  const stream = streams.get(message.id);
  if (!stream) return;
  if ('value' in message) {
    stream.observer.next(message.value);
    return;
  }
  stream.close();
  if (message.error) {
    stream.observer.error(new ApiError(message.error.code, message.error.message, message.error.problems));
  } else {
    stream.observer.done?.();
  }
}

/** Exchanges the single-use code in the URL's fragment for the token. A used code leaves the stored token in place. */
async function redeemCode() {
  const code = /^#code=(\w+)$/.exec(location.hash)?.[1];
  if (!code) return;
  history.replaceState(history.state, '', location.pathname + location.search);
  const response = await fetch('/api/session', { method: 'POST', headers: { authorization: `Bearer ${code}` } });
  if (response.ok) localStorage.setItem(TOKEN_KEY, await response.text());
}

/**
 * Runs one WebSocket until it closes.
 * @param {string} token
 * @returns {Promise<void>}
 */
function runSocket(token) {
  const opening = new WebSocket(`ws://${location.host}/api/socket`, [PROTOCOL, `token.${token}`]);
  // Decompression is asynchronous, so a chain keeps the messages in order.
  let received = Promise.resolve();
  opening.addEventListener('open', () => {
    socket = opening;
    for (const stream of streams.values()) opening.send(stream.request);
  });
  opening.addEventListener('message', (event) => {
    received = received.then(() => dispatch(event.data)).catch(reportError);
  });
  return new Promise((resolve) => {
    opening.addEventListener('close', () => resolve(received));
  });
}

/**
 * Connects once, and returns the state after the connection has closed or failed.
 * @returns {Promise<Connection['state']>}
 */
async function connect() {
  try {
    await redeemCode();
    const token = localStorage.getItem(TOKEN_KEY);
    if (!token) return 'signed-out';
    // A failed WebSocket handshake does not reveal its status, so the token is checked first.
    const response = await fetch('/api/session', { headers: { authorization: `Bearer ${token}` } });
    if (response.status === 401) {
      if (localStorage.getItem(TOKEN_KEY) === token) localStorage.removeItem(TOKEN_KEY);
      return 'signed-out';
    }
    await runSocket(token);
  } catch (error) {
    // `fetch` reports a network failure as a TypeError.
    if (!(error instanceof TypeError)) throw error;
  }
  return 'console-unreachable';
}

async function stayConnected() {
  for (;;) {
    const state = await connect();
    socket = null;
    setConnection(state);
    for (const stream of streams.values()) {
      if (stream.onReconnect === 'fail') {
        stream.close();
        stream.observer.error(disconnected());
      }
    }
    await new Promise((resolve) => setTimeout(resolve, RECONNECT_MS));
  }
}

stayConnected().catch(reportError);
