// Terminal sessions with busybox's shell, vi and top.

import assert from 'node:assert/strict';
import { test } from 'node:test';
import { HOSTILE, apply, ctl, setUp, shellPod, waitFor } from './harness.js';

const { namespace, open } = setUp('terminal', (namespace) => {
  apply(namespace, shellPod('shell', 'exec sleep 3600'));
  ctl(`wait -n ${namespace} pod/shell --for condition=Ready --timeout 60s`);
});

/** @param {string[]} command */
const exec = (...command) => ctl(['exec', '-n', namespace, 'shell', '--', ...command]);

/** @param {import('node:test').TestContext} t */
async function connect(t) {
  const page = await open(t, `/pods/${namespace}/shell?tab=terminal`);
  await page.getByRole('button', { name: 'Connect' }).click();
  const screen = page.getByRole('group', { name: 'Terminal' });
  /** @param {RegExp | string} hasText */
  const row = (hasText) => screen.locator('.terminal-rows > div').filter({ hasText }).first();
  /** @param {string} line */
  const enter = async (line) => {
    await page.keyboard.insertText(line);
    await page.keyboard.press('Enter');
  };
  const prompt = screen.locator('.terminal-rows > div:has(.terminal-cursor)').filter({ hasText: /^\/ # +$/ });
  /**
   * The shell queries the cursor position at each prompt. If a command overtook the response, the response would be echoed.
   * @param {string} command
   */
  const run = async (command) => {
    await prompt.waitFor();
    await enter(command);
  };
  await prompt.waitFor();
  return { page, screen, row, prompt, enter, run };
}

test('a shell has colours, line editing, paste, interrupts and an exit code', async (t) => {
  const { page, screen, row, prompt, enter, run } = await connect(t);
  await page.keyboard.type('echo $((6*8');
  await page.keyboard.press('Backspace');
  await enter('7))');
  await row(/^42$/).waitFor();

  await run(`printf '\\033[38;5;196m%s\\033[0m\\n' '${HOSTILE}'`);
  const colour = await screen.getByText(HOSTILE, { exact: true }).evaluate((span) => getComputedStyle(span).color);
  assert.equal(colour, 'rgb(255, 0, 0)');

  await prompt.waitFor();
  await page.getByRole('textbox', { name: 'Terminal input' }).evaluate((input) => {
    const clipboardData = new DataTransfer();
    clipboardData.setData('text/plain', 'echo 世界; sleep 3599\n');
    input.dispatchEvent(new ClipboardEvent('paste', { clipboardData, bubbles: true }));
  });
  await row(/^世界$/).waitFor();
  await waitFor('the command', () => exec('ps').includes('sleep 3599'));
  await page.keyboard.press('Control+c');
  await run('exit 7');
  await page.getByText('The command exited with code 7').waitFor();
});

test('vi edits a file, and top redraws the screen', async (t) => {
  const { page, row, enter, run } = await connect(t);
  await run('vi /tmp/note');
  await row(/^~$/).waitFor();
  await page.keyboard.type('ihello');
  await page.keyboard.press('ArrowLeft');
  await page.keyboard.type('X');
  await row('hellXo').waitFor();
  await page.keyboard.press('Escape');
  await row(/^- \/tmp\/note/).waitFor();
  await enter(':wq');
  await row('# vi /tmp/note').waitFor();
  assert.equal(exec('cat', '/tmp/note'), 'hellXo\n');

  await run('top');
  await row(/PID +PPID/)
    .locator('.terminal-inverse')
    .first()
    .waitFor();
});

test('a session follows the window, scrolls back, survives other tabs, and closes with the page', async (t) => {
  const { page, screen, row, prompt, enter, run } = await connect(t);
  await page.setViewportSize({ width: 700, height: 640 });
  const rows = await waitFor('a smaller screen', async () => {
    const count = await screen.locator('.terminal-rows > div').count();
    return count < 20 && count;
  });
  await run('seq 1 100; stty size');
  await row(new RegExp(`^${rows} \\d\\d$`)).waitFor();
  await prompt.waitFor();
  await page.keyboard.press('Shift+PageUp');
  await row(new RegExp(`^${100 - rows}$`)).waitFor();

  await page.keyboard.press('Shift+Tab');
  assert.equal(await page.evaluate(() => document.activeElement?.textContent), 'Disconnect');
  await page.getByRole('tab', { name: 'Logs' }).click();
  await page.getByRole('tab', { name: 'Terminal' }).click();
  await screen.click();
  await enter('exec sleep 1234');
  await waitFor('the command', () => exec('ps').includes('sleep 1234'));
  await page.close();
  await waitFor('the command to be killed', () => !exec('ps').includes('sleep 1234'));
});

test('a missing command is reported', async (t) => {
  const page = await open(t, `/pods/${namespace}/shell?tab=terminal`);
  await page.getByRole('button', { name: 'Connect', disabled: false }).waitFor();
  await page.getByRole('textbox', { name: 'Command' }).fill('no-such-program');
  await page.keyboard.press('Enter');
  await page.getByRole('status').filter({ hasText: 'no-such-program' }).waitFor();
});
