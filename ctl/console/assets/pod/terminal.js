// The Terminal tab. A session starts only on request, so a link alone never runs a command.

import { openTerminal } from '../api.js';
import { h } from '../lib/dom.js';
import { countOf } from '../lib/format.js';
import { Live, region } from '../lib/live.js';
import { denial } from '../lib/permissions.js';
import { isMac } from '../lib/platform.js';
import { childController } from '../lib/router.js';
import { status } from '../ui/badge.js';
import { button } from '../ui/controls.js';
import { card } from '../ui/layout.js';
import { emptyState, errorState, inlineCode } from '../ui/states.js';
import { toast } from '../ui/toast.js';
import { containerPicker } from './containers.js';
import { ScreenView } from './screen.js';

/** @import { Subject } from '../object/page.js' */

/**
 * @typedef {{ phase: 'idle' }
 *   | { phase: 'running', container: string, scrolled: number }
 *   | { phase: 'closed', message: string, failed: boolean }} Session
 */

const DEFAULT_SHELL = ['/bin/sh', '-c', 'command -v bash >/dev/null && exec bash || exec sh'];

/**
 * @param {Subject} subject
 * @param {AbortSignal} signal
 */
export function terminalTab(subject, signal) {
  const picker = containerPicker(subject, signal);
  const denied = denial({ ...subject.ref, verb: 'create', resource: 'pods/exec' });
  const session = new Live(/** @type {Session} */ ({ phase: 'idle' }));
  const screen = new ScreenView(signal);
  const commandField = h('input', {
    type: 'text',
    class: 'terminal-command',
    'aria-label': 'Command',
    placeholder: 'bash, or else sh',
    spellcheck: 'false',
    onkeydown: (/** @type {KeyboardEvent} */ event) => {
      if (event.key !== 'Enter' || obstacle() || session.value?.phase === 'running') return;
      event.preventDefault();
      connect();
    },
  });
  let stream = childController(signal);

  function obstacle() {
    const isRunning = subject.changes.value && picker.current().status.state?.running;
    return denied.value || (isRunning ? '' : 'The container is not running.');
  }

  /** @type {(message: string, failed?: boolean) => void} */
  const close = (message, failed = false) => {
    stream.abort();
    screen.disconnect();
    session.set({ phase: 'closed', message, failed });
  };

  function connect() {
    stream = childController(signal);
    const container = picker.current().name;
    const command = splitWords(commandField.value);
    const options = {
      pod: { ...subject.ref, container },
      command: command.length ? command : DEFAULT_SHELL,
      size: screen.size(),
    };
    const send = openTerminal(options, {
      signal: stream.signal,
      next(update) {
        screen.draw(update);
        if (update.exitCode === null) session.set({ phase: 'running', container, scrolled: update.scrolled });
        else close(`The command exited with code ${update.exitCode}`);
      },
      error: (error) => close(error.message, true),
    });
    screen.connect((input) => {
      try {
        send(input);
      } catch (error) {
        toast(error instanceof Error ? error.message : String(error), 'error');
      }
    });
    session.set({ phase: 'running', container, scrolled: 0 });
    // CTRL-W deletes a word in a shell, but a page cannot keep it from closing the browser's tab.
    addEventListener('beforeunload', (event) => event.preventDefault(), { signal: stream.signal });
  }

  const sources = [session, denied, subject.changes, picker.selected];
  const action = region(sources, signal, () =>
    session.value?.phase === 'running'
      ? button('Disconnect', { icon: 'close', onClick: () => close('Disconnected') })
      : button('Connect', { icon: 'terminal', variant: 'primary', onClick: connect, disabledReason: obstacle() }),
  );
  const placeholder = region(
    sources,
    signal,
    () => session.value?.phase === 'idle' && describeIdle(subject, denied.value),
  );
  return card(
    { flush: true },
    h('div', { class: 'toolbar pod-toolbar' }, picker.element, commandField, action),
    h('div', { class: 'pod-viewport' }, screen.element, h('div', { class: 'pod-overlay' }, placeholder)),
    h(
      'p',
      { class: 'card-note terminal-status' },
      h(
        'span',
        { role: 'status' },
        region([session], signal, () => session.value && describeSession(session.value)),
      ),
      h(
        'span',
        null,
        isMac() ? '⌘V' : 'Ctrl+Shift+V',
        ' pastes · Shift+PageUp scrolls · Shift+Tab leaves the terminal',
      ),
    ),
  );
}

/**
 * @param {Subject} subject
 * @param {string | undefined} denied
 */
function describeIdle({ ref }, denied) {
  if (denied?.includes('pods/exec')) return errorState({ code: 'forbidden', message: denied });
  const text = `Connect runs a shell in the container. If its image has none, add a debug container with \`ctl debug ${ref.name} -n ${ref.namespace}\`.`;
  return emptyState({ icon: 'terminal', title: 'No session', text: inlineCode(text) });
}

/** @param {Session} session */
function describeSession(session) {
  if (session.phase === 'idle') return status('Not connected', 'neutral');
  if (session.phase === 'closed') return status(session.message, session.failed ? 'error' : 'neutral');
  const position = session.scrolled ? `, scrolled back ${countOf(session.scrolled, 'line')}` : '';
  return status(`Connected to ${session.container}${position}`, 'ok');
}

/**
 * Splits a command at spaces outside of quotes. No shell is involved, because the image may have none.
 * @param {string} text
 */
function splitWords(text) {
  return (text.match(/(?:"[^"]*"|'[^']*'|\S)+/g) ?? []).map((word) => word.replace(/"([^"]*)"|'([^']*)'/g, '$1$2'));
}
