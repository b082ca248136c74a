// Gateways, load balancer addresses, request metrics and certificates.

import { test } from 'node:test';
import { deployment, link, read, request, row, section, visit } from './fixtures.js';
import { apply, setUp, waitFor } from './harness.js';

const GROUP = 'gateway.networking.k8s.io';
const object = (apiVersion, kind, name, spec, metadata) => ({
  apiVersion,
  kind,
  metadata: { name, ...metadata },
  spec,
});
const gatewayApi = (kind, name, spec) => object(`${GROUP}/v1`, kind, name, spec);

/** A CRD without a schema. The CRDs stay installed, because deleting one would disturb the pages of concurrent tests. */
function definition(kind, plural, scope) {
  const schema = { openAPIV3Schema: { type: 'object', 'x-kubernetes-preserve-unknown-fields': true } };
  const versions = [{ name: 'v1', served: true, storage: true, schema, subresources: { status: {} } }];
  const spec = { group: GROUP, names: { kind, plural }, scope, versions };
  const annotations = { 'api-approved.kubernetes.io': 'unapproved, a test' };
  return object('apiextensions.k8s.io/v1', 'CustomResourceDefinition', `${plural}.${GROUP}`, spec, { annotations });
}

const { namespace, open } = setUp('network', (namespace) => {
  const host = `${namespace}.example.com`;
  const paths = [{ path: '/', pathType: 'Prefix', backend: { service: { name: 'web', port: { number: 8099 } } } }];
  const site = { tls: [{ secretName: 'site-tls' }], rules: [{ host, http: { paths } }] };
  const annotations = { 'acme.bulkhead.io/issuer': 'absent', 'nginx.ingress.kubernetes.io/ssl-redirect': 'false' };
  const rules = (backend) => [{ backendRefs: [{ port: 8099, ...backend }] }];
  const parentRefs = [{ name: 'edge' }];
  apply(
    namespace,
    definition('GatewayClass', 'gatewayclasses', 'Cluster'),
    definition('Gateway', 'gateways', 'Namespaced'),
    definition('HTTPRoute', 'httproutes', 'Namespaced'),
  );
  apply(
    namespace,
    deployment('web', 1, 'exec httpd -f -p 8099 -h /www'),
    object('v1', 'Service', 'web', { type: 'LoadBalancer', selector: { app: 'web' }, ports: [{ port: 8099 }] }),
    object('networking.k8s.io/v1', 'Ingress', 'site', site, { annotations }),
    gatewayApi('GatewayClass', namespace, { controllerName: 'bulkhead.io/gateway' }),
    gatewayApi('Gateway', 'edge', {
      gatewayClassName: namespace,
      listeners: [{ name: 'http', protocol: 'HTTP', port: 80 }],
    }),
    gatewayApi('HTTPRoute', 'api', { parentRefs, hostnames: [`api.${host}`], rules: rules({ name: 'web' }) }),
    gatewayApi('HTTPRoute', 'foreign', {
      parentRefs,
      hostnames: [`foreign.${host}`],
      rules: rules({ name: 'db', namespace: 'default' }),
    }),
  );
});

const firstAddress = (name) =>
  waitFor(`an address of ${name}`, () => read(namespace, name).status?.loadBalancer?.ingress?.[0]?.ip);

test('the graph shows Gateways, their routes and the addresses of load balancers', async (t) => {
  const page = await open(t, `/network?ns=${namespace}`);
  const box = (column, name) => page.getByRole('group', { name: column, exact: true }).filter({ hasText: name });
  await box('Gateway', 'edge')
    .getByText(/^[\d., ]+ · 80$/)
    .waitFor();
  await box('Ingress or route', 'api').getByText(`api.${namespace}.example.com`).waitFor();
  await box('Ingress or route', 'foreign').getByText('RefNotPermitted').waitFor();
  await box('Service', 'db').getByText('In namespace default').waitFor();
  await box('Service', 'web')
    .getByText(await firstAddress('service/web'))
    .waitFor();
  await waitFor('seven edges', async () => (await page.locator('.graph > svg path').count()) === 7);
});

test('requests and certificates appear on the Network page and on the pages of their objects', async (t) => {
  const address = await firstAddress('ingress/site');
  for (const prefix of ['', 'api.'])
    await waitFor('a response', async () => (await request(address, `${prefix}${namespace}.example.com`)) === 200);
  const page = await open(t, `/network?ns=${namespace}`);
  await row(page, 'site-tls').getByText('absent').waitFor();
  await row(page, 'site')
    .getByText(/^[\d.]+\/s$/)
    .waitFor();
  await link(row(page, 'api'), 'api').click();
  await section(page, 'Latency')
    .getByRole('img', { name: /peak [\d.]+ m?s$/ })
    .waitFor();
  await visit(page, `/ingresses/${namespace}/site`);
  await link(section(page, 'Certificates'), 'site-tls').waitFor();
});
