- name: status of a ResourceClaim
  steps:
  - send: POST /apis/resource.k8s.io/v1/namespaces/$ns/resourceclaims
    body: {metadata: {name: one}, spec: {devices: {requests: [{name: a, exactly: {deviceClassName: gpu}}]}}}
  # The conformance suite writes an empty allocation with each type of patch.
  - send: APPLY /apis/resource.k8s.io/v1/namespaces/$ns/resourceclaims/one/status?fieldManager=a&force=true&dryRun=All
    body: {apiVersion: resource.k8s.io/v1, kind: ResourceClaim, metadata: {name: one, uid: $uid}, status: {allocation: {}}}
  - {send: 'STRATEGIC /apis/resource.k8s.io/v1/namespaces/$ns/resourceclaims/one/status?dryRun=All', body: {status: {allocation: {}}}}
  - send: JSONPATCH /apis/resource.k8s.io/v1/namespaces/$ns/resourceclaims/one/status?dryRun=All
    body: [{op: add, path: /status/allocation, value: {}}]
  - {send: 'EDIT /apis/resource.k8s.io/v1/namespaces/$ns/resourceclaims/one/status?dryRun=All', body: {status: {allocation: {devices: {}}}}}
  - send: &write MERGE /apis/resource.k8s.io/v1/namespaces/$ns/resourceclaims/one/status?fieldManager=scheduler
    body: &reserve {status: {reservedFor: [{resource: pods, name: a, uid: a}]}}
  - {send: *write, body: {status: {allocation: {devices: {results: [{request: b, driver: a_b, device: A}], config: [{source: Other}]}}}}}
  - {send: *write, body: {status: {allocation: {devices: {results: [{request: a, driver: example.com, pool: p, device: d}]}}}}}
  - {send: *write, body: {status: {allocation: {devices: {results: null}}}}}
  - {send: *write, body: {status: {reservedFor: [{uid: a}]}}}
  - {send: *write, body: *reserve}
  - {send: GET /apis/resource.k8s.io/v1/namespaces/$ns/resourceclaims, headers: {accept: 'application/json;as=Table;v=v1;g=meta.k8s.io'}}
  - {send: *write, body: {status: {allocation: null, reservedFor: null}}}

- name: ResourceClaim with admin access
  steps:
  - {send: MERGE /api/v1/namespaces/$ns, body: {metadata: {labels: {resource.kubernetes.io/admin-access: 'true'}}}}
  - send: POST /apis/resource.k8s.io/v1/namespaces/$ns/resourceclaims
    body: {metadata: {name: one}, spec: {devices: {requests: [{name: a, exactly: {deviceClassName: gpu, adminAccess: true}}]}}}

- name: pods with ResourceClaims
  steps:
  - send: &create POST /api/v1/namespaces/$ns/pods?dryRun=All
    body: &pod
      metadata: {name: one}
      spec:
        automountServiceAccountToken: false
        resourceClaims: [{name: a, resourceClaimName: shared}, {name: b, resourceClaimTemplateName: own}]
        containers: [{name: main, image: web, resources: {claims: [{name: a}, {name: b, request: first}]}}]
  - {send: *create, body: *pod, with: {spec: {resourceClaims: [{name: a, resourceClaimName: A_B}, {name: c}]}}}
  - {send: *create, body: *pod, with: {spec: {resourceClaims: null}}}
  - {send: *create, body: *pod, with: {spec: {resources: {claims: [{name: a}]}}}}
  - {send: *create, body: *pod, with: {spec: {initContainers: [{name: init, image: web, resources: {claims: [{name: a}, {name: a, request: b}]}}]}}}
