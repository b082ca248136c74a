// Takes the screenshots of the README and the manual. It needs the cluster that harness.js describes, and leaves demo.yaml running there:
//
//     ctl dev up --controllers 3 --nodes 3 && node ctl/console/tests/screenshots.js
//
// Install fonts-inter, fonts-jetbrains-mono and pngquant first.

import { execFileSync } from 'node:child_process';
import { mkdirSync, mkdtempSync, readFileSync, rmSync } from 'node:fs';
import { tmpdir } from 'node:os';
import { join } from 'node:path';
import { fileURLToPath } from 'node:url';
import { ctl, launchBrowser, newContext, startConsole } from './harness.js';

const inRepository = (path) => fileURLToPath(new URL(`../../../${path}`, import.meta.url));
const DEMO = inRepository('ctl/console/tests/demo.yaml');
const OUTPUT = inRepository('docs/images');

/** A page is complete once it shows all strings in `ready`. */
const SCREENSHOTS = [
  { name: 'overview', path: '/', ready: ['ReadOnlyRoot', 'NodesDoNotFit', 'cores'], colorScheme: 'light' },
  { name: 'network', path: '/network?ns=shop', ready: ['Allows from'], colorScheme: 'light' },
  {
    name: 'isolation',
    path: '/pods/shop/orders-db-0?tab=isolation',
    ready: ['restricted a program'],
    colorScheme: 'light',
  },
  {
    name: 'rollout',
    path: '/deployments/shop/checkout',
    ready: ['readiness probe'],
    colorScheme: 'dark',
    prepare: startStuckRollout,
  },
];

function deployDemo() {
  const directory = mkdtempSync(join(tmpdir(), 'bulkhead-demo-'));
  try {
    execFileSync(inRepository('deploy/hello-image'), [directory]);
    for (const image of new Set(readFileSync(DEMO, 'utf8').match(/(?<=image: "?)[\w/:.]+/g)))
      ctl(['image', 'import', directory, image]);
  } finally {
    rmSync(directory, { recursive: true });
  }
  ctl(['apply', '-f', DEMO]);
  for (const name of ['deployment/storefront', 'deployment/checkout', 'statefulset/orders-db'])
    ctl(`rollout status -n shop ${name}`);
}

/** The new pods never become ready, so the rollout stays in progress. */
function startStuckRollout() {
  const containers = [
    { name: 'checkout', readinessProbe: { httpGet: { path: '/healthz', port: 8080 }, periodSeconds: 2 } },
  ];
  ctl([
    'patch',
    '-n',
    'shop',
    'deployment/checkout',
    '-p',
    JSON.stringify({ spec: { template: { spec: { containers } } } }),
  ]);
}

deployDemo();
mkdirSync(OUTPUT, { recursive: true });
const server = await startConsole();
const browser = await launchBrowser();
try {
  for (const { name, path, ready, colorScheme, prepare } of SCREENSHOTS) {
    prepare?.();
    const context = await newContext(browser, server, {
      colorScheme,
      viewport: { width: 1360, height: 820 },
      deviceScaleFactor: 1.5,
    });
    const page = await context.newPage();
    await page.goto(path);
    for (const text of ready) await page.getByText(text).first().waitFor();
    await page.locator('.skeleton').first().waitFor({ state: 'detached' });
    const input = await page.screenshot({ animations: 'disabled' });
    execFileSync('pngquant', ['--force', '--strip', '--nofs', '--output', join(OUTPUT, `console-${name}.png`), '-'], {
      input,
    });
    await context.close();
  }
} finally {
  await browser.close();
  await server.stop();
}
