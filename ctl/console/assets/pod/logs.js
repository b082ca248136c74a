// The Logs tab: follows one container's log, also across its restarts.

import { followLog } from '../api.js';
import { h } from '../lib/dom.js';
import { countOf, formatCount } from '../lib/format.js';
import { Live, region } from '../lib/live.js';
import { childController, getQuery, setQuery } from '../lib/router.js';
import { button, checkbox, searchField } from '../ui/controls.js';
import { card } from '../ui/layout.js';
import { emptyState, errorState, loadingState } from '../ui/states.js';
import { containerPicker } from './containers.js';
import { LINES_MAX, LogView } from './log-view.js';

/** @import { ApiError } from '../api.js' */
/** @import { Subject } from '../object/page.js' */
/** @import { Container } from './containers.js' */
/** @typedef {'loading' | 'not-started' | 'no-previous' | 'following' | 'ended' | ApiError} Phase */

/** The delay before a log is reopened after its node was unreachable. */
const RETRY_MS = 3000;

/**
 * @param {Subject} subject
 * @param {AbortSignal} signal
 */
export function logsTab(subject, signal) {
  const picker = containerPicker(subject, signal);
  const previous = new Live(getQuery('previous') === 'true');
  const phase = new Live(/** @type {Phase} */ ('loading'));
  const view = new LogView(getQuery('search'), () => phase.notify());
  let stream = childController(signal);
  let openedRun = '';

  function open() {
    stream.abort();
    stream = childController(signal);
    view.clear();
    const container = picker.current();
    const run = findRun(container, Boolean(previous.value));
    if (!run) return phase.set(previous.value ? 'no-previous' : 'not-started');
    phase.set('loading');
    const { signal: streamSignal } = stream;
    followLog(
      { pod: { ...subject.ref, container: container.name }, previous: Boolean(previous.value), tail: LINES_MAX },
      {
        signal: streamSignal,
        next({ text, reset }) {
          if (reset) view.clear();
          view.append(text);
          phase.set('following');
        },
        done: () => phase.set('ended'),
        error(error) {
          phase.set(error);
          if (error.code === 'unavailable') setTimeout(() => streamSignal.aborted || open(), RETRY_MS);
        },
      },
    );
  }

  function openIfChanged() {
    const container = picker.current();
    const run = [
      subject.item.object.metadata.uid,
      container.name,
      previous.value,
      findRun(container, Boolean(previous.value)),
    ].join();
    if (run !== openedRun) open();
    openedRun = run;
  }
  for (const source of [subject.changes, picker.selected, previous]) source.subscribe(openIfChanged, signal);
  openIfChanged();

  const controls = h(
    'div',
    { class: 'toolbar pod-toolbar' },
    picker.element,
    searchField('Search the log', getQuery('search'), (search) => {
      setQuery({ search });
      view.setSearch(search);
    }),
    checkbox('Previous container', Boolean(previous.value), (checked) => {
      setQuery({ previous: checked ? 'true' : '' });
      previous.set(checked);
    }),
    checkbox('Timestamps', true, (checked) => view.element.classList.toggle('no-times', !checked)),
    checkbox('Wrap', true, (checked) => view.element.classList.toggle('no-wrap', !checked)),
    h(
      'span',
      { class: 'pod-toolbar-end' },
      region([phase], signal, () =>
        button('Follow', {
          icon: 'down',
          pressed: view.isFollowing,
          onClick: () => view.setFollowing(!view.isFollowing),
        }),
      ),
      button('Download', {
        icon: 'download',
        onClick: () => download(`${subject.ref.name}-${picker.current().name}.log`, view.text()),
      }),
    ),
  );
  const placeholder = h(
    'div',
    { class: 'pod-overlay' },
    region([phase], signal, () => describeEmpty(phase.value, view)),
  );
  const footer = h(
    'p',
    { class: 'card-note' },
    region([phase], signal, () => describeStatus(phase.value, view)),
  );
  return card({ flush: true }, controls, h('div', { class: 'pod-viewport' }, view.element, placeholder), footer);
}

/**
 * Identifies the run whose log is shown, or returns nothing if there is none. A waiting container shows its last run, as in kubectl.
 * @param {Container} container
 * @param {boolean} previous
 * @returns {string | undefined}
 */
function findRun({ status: { state = {}, lastState = {}, restartCount = 0 } }, previous) {
  const run = previous ? lastState.terminated : (state.running ?? state.terminated ?? lastState.terminated);
  return run && `${restartCount} ${run.startedAt}`;
}

/**
 * @param {Phase | undefined} phase
 * @param {LogView} view
 */
function describeEmpty(phase, view) {
  if (view.matches > 0) return null;
  if (typeof phase === 'object') return errorState(phase);
  if (view.total > 0) return emptyState({ icon: 'search', title: 'No matching lines' });
  if (phase === 'loading') return loadingState();
  if (phase === 'no-previous')
    return emptyState({ icon: 'clock', title: 'No previous container', text: 'It has not restarted.' });
  if (phase === 'not-started')
    return emptyState({ icon: 'clock', title: 'Not started', text: 'The log appears when the container starts.' });
  return emptyState({ icon: 'file', title: 'No output', text: phase === 'following' && 'New lines appear here.' });
}

/**
 * @param {Phase | undefined} phase
 * @param {LogView} view
 */
function describeStatus(phase, view) {
  const lines = view.total < LINES_MAX ? countOf(view.total, 'line') : `the last ${countOf(LINES_MAX, 'line')}`;
  const count = view.matches < view.total ? `${formatCount(view.matches)} of ${lines}` : lines;
  if (typeof phase === 'object' && view.matches > 0) return `Showing ${count} · Interrupted: ${phase.message}`;
  return `Showing ${count}${phase === 'ended' ? ' · The container has exited' : ''}`;
}

/**
 * @param {string} name
 * @param {string} text
 */
function download(name, text) {
  const href = URL.createObjectURL(new Blob([text], { type: 'application/octet-stream' }));
  h('a', { href, download: name }).click();
  URL.revokeObjectURL(href);
}
