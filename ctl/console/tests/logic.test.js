// The modules that need neither a browser nor a cluster.

import assert from 'node:assert/strict';
import { test } from 'node:test';
import { formatBytes, formatCores, parseQuantity } from '../assets/lib/format.js';
import { buildUrl, matchRoute } from '../assets/lib/router.js';
import { formatSelector, matchesSelector } from '../assets/lib/selector.js';
import { buildTopology } from '../assets/pages/network/topology.js';
import { findProblems } from '../assets/pages/overview/find-problems.js';
import { encodeKey } from '../assets/pod/keys.js';
import { splitLines } from '../assets/yaml/highlight.js';

const item = (name, fields = {}) => ({ namespace: 'shop', name, health: 'ok', status: '', owner: '', ...fields });

test('quantities are parsed and formatted', () => {
  assert.deepEqual(['250m', '2', '1Gi', '1e3', '1E', undefined].map(parseQuantity), [0.25, 2, 2 ** 30, 1000, 1e18, 0]);
  assert.deepEqual([0, 1536, 64 * 2 ** 20].map(formatBytes), ['0 B', '1.5 KiB', '64 MiB']);
  assert.deepEqual([0.25, 1.5].map(formatCores), ['250m', '1.5']);
});

test('a name cannot change the route or the origin of its URL', () => {
  const name = '/evil.example/?#%';
  const url = new URL(buildUrl(['', name]), 'http://127.0.0.1');
  assert.equal(url.origin, 'http://127.0.0.1');
  assert.deepEqual(matchRoute('/:name', url.pathname), { name });
  assert.deepEqual(matchRoute('/:name', '/%zz'), { name: '%zz' });
});

test('selectors treat a missing label as Kubernetes does', () => {
  const matchExpressions = ['In', 'NotIn', 'Exists', 'DoesNotExist'].map((operator) => ({
    key: 'constructor',
    operator,
    values: ['a', 'b'],
  }));
  const results = (labels) =>
    matchExpressions.map((expression) => matchesSelector({ matchExpressions: [expression] }, labels));
  assert.deepEqual(results({}), [false, true, false, true]);
  assert.deepEqual(results({ constructor: 'a' }), [true, false, true, false]);
  assert.equal(
    formatSelector({ matchLabels: { app: 'web' }, matchExpressions: matchExpressions.slice(1, 2) }),
    'app=web,constructor notin (a,b)',
  );
});

test('the pods of a workload are one problem, after the failed nodes', () => {
  const crashing = (name, owner) => item(name, { health: 'error', status: 'CrashLoopBackOff', owner });
  const problems = findProblems({
    nodes: [item('z-node', { namespace: '', health: 'error' })],
    claims: [],
    pods: [
      crashing('web-1', 'ReplicaSet/web-5d4f'),
      crashing('web-2', 'ReplicaSet/web-77c9'),
      crashing('bare', ''),
      crashing('try', 'Job/done'),
    ],
    workloads: {
      Deployment: [item('web', { health: 'waiting' })],
      Job: [item('running', { health: 'waiting' }), item('done', { status: 'Complete' })],
    },
  });
  assert.deepEqual(
    problems.map(({ kind, name, health, pods }) => `${kind}/${name} ${health} ${pods}`),
    ['Node/z-node error 0', 'Pod/bare error 0', 'Deployment/web error 2'],
  );
});

test('pods of one workload are split when different policies select them', () => {
  const pod = (name, labels) => item(name, { owner: 'StatefulSet/db', object: { metadata: { labels } } });
  const policy = (name, spec) => item(name, { object: { spec } });
  const { groups } = buildTopology(
    {
      routes: [],
      gateways: [],
      services: [
        item('db', { object: { spec: { selector: { app: 'db' } } } }),
        item('external', { object: { spec: {} } }),
      ],
      policies: [
        policy('primary', { podSelector: { matchLabels: { index: '0' } } }),
        policy('outgoing', { policyTypes: ['Egress'] }),
      ],
      pods: ['0', '1', '2'].map((index) => pod(`db-${index}`, { app: 'db', index })),
    },
    new Set(),
  );
  const names = (items) => items.map(({ name }) => name).join();
  assert.deepEqual(
    groups.map(({ pods, services, policies }) => [pods.length, names(services), names(policies)]),
    [
      [1, 'db', 'primary'],
      [2, 'db', ''],
    ],
  );
});

test('block scalars and very long lines are not highlighted', () => {
  const lines = ['- script: |', '    key: text', '  name: a', `long: ${'x'.repeat(1000)}`];
  assert.deepEqual(
    splitLines(lines.join('\n')).map(({ plain }) => plain),
    [false, true, false, true],
  );
});

test('Option types a character on a Mac, and Alt sends Escape elsewhere', () => {
  /** @type {any} */
  const event = { key: '|', altKey: true, ctrlKey: false, shiftKey: false, getModifierState: () => false };
  assert.equal(encodeKey(event, false, true), undefined);
  assert.equal(encodeKey(event, false, false), '\x1b|');
  assert.equal(encodeKey({ ...event, key: 'Backspace' }, false, true), '\x1b\x7f');
});
