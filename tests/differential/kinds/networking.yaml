- collection: /apis/networking.k8s.io/v1/namespaces/$ns/ingresses
  object:
    apiVersion: networking.k8s.io/v1
    kind: Ingress
    metadata: {name: one}
    spec: {ingressClassName: other, defaultBackend: &backend {service: {name: web, port: {number: 80}}}}
  status: {status: {loadBalancer: {ingress: [{ip: 192.0.2.1}]}}}
  changes:
  - {spec: {rules: [{host: $ns.example.com, http: {paths: [{path: /, pathType: Prefix, backend: *backend}]}}]}}
  - {spec: {tls: [{hosts: [$ns.example.com], secretName: tls}]}}
  - {spec: {defaultBackend: {service: {name: other}}}}
  creates:
  - {spec: {rules: [{http: {paths: [{path: /, backend: *backend}]}}]}}
  - {spec: {rules: [{http: {paths: [{path: a, pathType: Exact, backend: *backend}]}}]}}

- collection: /apis/networking.k8s.io/v1/ingressclasses
  object: {apiVersion: networking.k8s.io/v1, kind: IngressClass, metadata: {name: $ns}, spec: {controller: example.com/other}}
  include: {metadata.yaml: /metadata}
  creates:
  - {spec: {parameters: {apiGroup: example.com, kind: Settings, name: one}}}
  updates:
  - {spec: {controller: example.com/third}}

- collection: /apis/networking.k8s.io/v1/namespaces/$ns/networkpolicies
  object: {apiVersion: networking.k8s.io/v1, kind: NetworkPolicy, metadata: {name: one}, spec: {podSelector: {}}}
  changes:
  - {spec: {ingress: [{ports: [{port: 80}], from: [{namespaceSelector: {}}]}]}}
  - {spec: {ingress: [{}]}}
  - {spec: {egress: [{to: [{ipBlock: {cidr: 192.0.2.0/24, except: [192.0.2.0/28]}}]}]}}
  - {spec: {podSelector: {matchLabels: {app: one}}}}
  - {spec: {policyTypes: [Ingress, Egress]}}
  creates:
  - {spec: {ingress: [{from: [{ipBlock: {cidr: wide}}]}]}}

- collection: /apis/discovery.k8s.io/v1/namespaces/$ns/endpointslices
  object: {apiVersion: discovery.k8s.io/v1, kind: EndpointSlice, metadata: {name: one}, addressType: IPv4}
  changes:
  - {endpoints: [{addresses: [192.0.2.1], conditions: {ready: false}}]}
  - {endpoints: [{addresses: [192.0.2.1, 192.0.2.2]}]}
  - {ports: [{port: 80}]}
  creates:
  - {addressType: FQDN, endpoints: [{addresses: [a.example.com]}]}
  - {endpoints: [{addresses: [wrong]}]}
