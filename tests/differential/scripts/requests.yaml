- name: lists
  steps:
  - {send: POST /api/v1/namespaces/$ns/secrets, body: {metadata: {name: a, labels: {size: s}}}}
  - {send: POST /api/v1/namespaces/$ns/secrets, body: {metadata: {name: b, labels: {size: m}}}}
  - {send: POST /api/v1/namespaces/$ns/secrets, body: {metadata: {name: c}, type: example.com/other}}
  - {send: 'GET /api/v1/namespaces/$ns/secrets?limit=1'}
  - {send: DELETE /api/v1/namespaces/$ns/secrets/b}
  - {send: 'GET /api/v1/namespaces/$ns/secrets?limit=1&continue=$continue&resourceVersion=$listVersion'}
  - {send: 'GET /api/v1/namespaces/$ns/secrets?limit=1&continue=$continue'}
  - {send: 'GET /api/v1/namespaces/$ns/secrets?limit=1&continue=$continue'}
  - {send: 'GET /api/v1/namespaces/$ns/secrets?continue=wrong'}
  - {send: 'GET /api/v1/namespaces/$ns/secrets?limit=1&labelSelector=size!=x'}
  - {send: 'GET /api/v1/namespaces/$ns/secrets?limit=1', headers: {accept: 'application/json;as=Table;v=v1;g=meta.k8s.io'}}
  - {send: GET /api/v1/namespaces/$ns/secrets, headers: {accept: 'application/json;as=PartialObjectMetadataList;v=v1;g=meta.k8s.io'}}
  - {send: 'GET /api/v1/namespaces/$ns/secrets?includeObject=Object', headers: {accept: 'application/json;as=Table;v=v1;g=meta.k8s.io'}}
  - {send: GET /api/v1/namespaces/$ns/secrets, headers: {accept: 'application/json;as=Table;v=v1beta1;g=meta.k8s.io'}}
  - {send: 'GET /api/v1/namespaces/$ns/secrets?labelSelector=size+in+(s,m)'}
  - {send: 'GET /api/v1/namespaces/$ns/secrets?labelSelector=!size'}
  - {send: 'GET /api/v1/namespaces/$ns/secrets?labelSelector=size+in'}
  - {send: 'GET /api/v1/secrets?fieldSelector=type=example.com/other,metadata.namespace=$ns'}
  - {send: 'GET /api/v1/namespaces/$ns/secrets?limit=many'}
  - {send: 'GET /api/v1/namespaces/$ns/secrets?resourceVersionMatch=Exact'}
  - {send: 'GET /api/v1/namespaces/$ns/secrets?resourceVersion=$firstVersion&resourceVersionMatch=Exact'}
  - {send: GET /api/v1/namespaces/none/secrets}
  - {send: 'WATCH /api/v1/namespaces/$ns/secrets?watch=1&resourceVersion=$firstVersion'}
  - {send: 'MERGE /api/v1/namespaces/$ns/secrets/a', body: {metadata: {labels: {size: l}}}}
  - {send: 'WATCH /api/v1/namespaces/$ns/secrets?watch=1&resourceVersion=$firstVersion&labelSelector=size=s'}

- name: bad requests
  steps:
  - {send: POST /api/v1/namespaces/$ns/configmaps, body: {metadata: {name: a}}}
  - {send: POST /api/v1/namespaces/none/configmaps, body: {metadata: {name: a}}}
  - {send: POST /api/v1/configmaps, body: {metadata: {name: a}}}
  - {send: POST /api/v1/namespaces/$ns/configmaps/a, body: {metadata: {name: a}}}
  - {send: PUT /api/v1/namespaces/$ns/configmaps, body: {metadata: {name: a}}}
  - {send: POST /api/v1/namespaces/$ns/configmaps}
  - {send: POST /api/v1/namespaces/$ns/configmaps, body: '{"metadata":'}
  - {send: POST /api/v1/namespaces/$ns/configmaps, body: '[]'}
  - {send: POST /api/v1/namespaces/$ns/configmaps, body: 'metadata: {name: yaml}', headers: {content-type: application/yaml}}
  - {send: POST /api/v1/namespaces/$ns/configmaps, body: {metadata: {name: b}}, headers: {content-type: text/plain}}
  - {send: 'POST /api/v1/namespaces/$ns/configmaps?dryRun=Some', body: {metadata: {name: b}}}
  - {send: 'POST /api/v1/namespaces/$ns/configmaps?fieldValidation=Some', body: {metadata: {name: b}}}
  - {send: 'POST /api/v1/namespaces/$ns/configmaps?dryRun=All', body: {metadata: {name: b}, surplus: 1}}
  - send: POST /api/v1/namespaces/$ns/configmaps?fieldValidation=Strict
    body: '{"metadata": {"name": "b"}, "immutable": true, "immutable": false}'
    phrase: duplicate field "immutable"
  - {send: GET /api/v1/namespaces/$ns/configmaps/a, headers: {accept: text/html}}
  - {send: GET /api/v1/namespaces/$ns/configmaps/a/none}
  - {send: PATCH /api/v1/namespaces/$ns/configmaps/a, body: {}}
  - {send: MERGE /api/v1/namespaces/$ns/configmaps/a, body: '{'}
  - {send: 'MERGE /api/v1/namespaces/$ns/configmaps/a?force=true', body: {}}
  - {send: JSONPATCH /api/v1/namespaces/$ns/configmaps/a, body: {}}
  - {send: JSONPATCH /api/v1/namespaces/$ns/configmaps/a, body: [{op: remove, path: /data/none}]}
  - {send: APPLY /api/v1/namespaces/$ns/configmaps/a, body: {apiVersion: v1, kind: ConfigMap}}
  - {send: 'APPLY /api/v1/namespaces/$ns/configmaps/a?fieldManager=a&dryRun=All', body: {data: {a: b}}}
  - {send: 'APPLY /api/v1/namespaces/$ns/configmaps/a?fieldManager=a', body: {apiVersion: v1, kind: ConfigMap, surplus: 1}, phrase: field not declared in schema}
  - {send: DELETE /api/v1/namespaces/$ns/configmaps/a, body: {propagationPolicy: Some}}
  - {send: DELETE /api/v1/namespaces/$ns/configmaps/a, body: {preconditions: {resourceVersion: '1'}}}
  - {send: DELETE /api/v1/namespaces/default}
  - {send: PUT /api/v1/namespaces/$ns/configmaps/b, body: {metadata: {name: b, uid: 00000000-0000-0000-0000-000000000000}}}
  - {send: PUT /apis/coordination.k8s.io/v1/namespaces/$ns/leases/b, body: {metadata: {name: b, uid: 00000000-0000-0000-0000-000000000000}}}
  - {send: MERGE /api/v1/namespaces/$ns/configmaps/a, body: {immutable: true}}
  - {send: MERGE /api/v1/namespaces/$ns/configmaps/a, body: {data: {a: b}}}

- name: finalizers
  steps:
  - {send: POST /api/v1/namespaces/$ns/configmaps, body: {metadata: {name: a, finalizers: [example.com/one]}}}
  - {send: DELETE /api/v1/namespaces/$ns/configmaps/a}
  - {send: DELETE /api/v1/namespaces/$ns/configmaps/a}
  - {send: POST /api/v1/namespaces/$ns/configmaps, body: {metadata: {name: a}}, phrase: object is being deleted}
  - {send: MERGE /api/v1/namespaces/$ns/configmaps/a, body: {metadata: {finalizers: [example.com/one, example.com/two]}}}
  - {send: MERGE /api/v1/namespaces/$ns/configmaps/a, body: {metadata: {labels: {a: b}}}}
  - {send: 'MERGE /api/v1/namespaces/$ns/configmaps/a?dryRun=All', body: {data: {a: b}}}
  - {send: MERGE /api/v1/namespaces/$ns/configmaps/a, body: {metadata: {finalizers: null}}}
  - {send: GET /api/v1/namespaces/$ns/configmaps/a}

- name: propagation policies
  steps:
  - {send: POST /api/v1/namespaces/$ns/configmaps, body: {metadata: {name: a}}}
  - {send: 'DELETE /api/v1/namespaces/$ns/configmaps/a?dryRun=All&propagationPolicy=Foreground'}
  - {send: 'DELETE /api/v1/namespaces/$ns/configmaps/a?dryRun=All&propagationPolicy=Orphan'}
  - {send: DELETE /api/v1/namespaces/$ns/configmaps/a, body: {propagationPolicy: Orphan, orphanDependents: true}}
  - send: POST /apis/batch/v1/namespaces/$ns/jobs
    body: {metadata: {name: a}, spec: {suspend: true, template: {spec: {restartPolicy: Never, containers: [{name: a, image: a}]}}}}
  - {send: 'DELETE /apis/batch/v1/namespaces/$ns/jobs/a?dryRun=All', phrase: set propagationPolicy=Background}
  - {send: 'DELETE /apis/batch/v1/namespaces/$ns/jobs/a?propagationPolicy=Background', phrase: set propagationPolicy=Background}

- name: terminating namespace
  steps:
  - {send: POST /api/v1/namespaces/$ns/configmaps, body: {metadata: {name: a, finalizers: [example.com/one]}}}
  - {send: DELETE /api/v1/namespaces/$ns}
  - {send: 'POST /api/v1/namespaces/$ns/configmaps?dryRun=All', body: {metadata: {name: b}}, until: 403, phrase: because it is being terminated}

- name: events in both groups
  steps:
  - send: POST /api/v1/namespaces/$ns/events
    body: {metadata: {name: old}, involvedObject: {kind: Pod, namespace: $ns, name: a}, source: {component: tester}, message: m, count: 1, type: Warning}
  - send: POST /apis/events.k8s.io/v1/namespaces/$ns/events
    body:
      metadata: {name: new}
      regarding: {kind: Pod, namespace: $ns, name: b}
      eventTime: '2020-01-01T00:00:00.000001Z'
      reportingController: example.com/tester
      reportingInstance: here
      action: Test
      reason: Tested
      type: Normal
  - {send: GET /api/v1/namespaces/$ns/events}
  - {send: GET /apis/events.k8s.io/v1/namespaces/$ns/events}
  - {send: 'GET /api/v1/namespaces/$ns/events?fieldSelector=source=tester'}
  - {send: 'GET /api/v1/namespaces/$ns/events?fieldSelector=source=example.com/tester'}
  - {send: 'GET /api/v1/namespaces/$ns/events?fieldSelector=involvedObject.name=a,type=Warning'}
  - {send: 'GET /apis/events.k8s.io/v1/namespaces/$ns/events?fieldSelector=reportingController=example.com/tester'}
  - {send: 'GET /apis/events.k8s.io/v1/namespaces/$ns/events?fieldSelector=regarding.name=b'}
  - {send: PUT /api/v1/namespaces/$ns/events/put, body: {metadata: {name: put}, involvedObject: {kind: Pod, namespace: $ns, name: a}}}

- name: watch of endpoints
  steps:
  - {send: POST /api/v1/namespaces/$ns/endpoints, body: {metadata: {name: a}}}
  - {send: MERGE /api/v1/namespaces/$ns/endpoints/a, body: {subsets: [{addresses: [{ip: 192.0.2.1}], ports: [{port: 80}]}]}}
  - {send: DELETE /api/v1/namespaces/$ns/endpoints/a}
  - {send: 'WATCH /api/v1/namespaces/$ns/endpoints?watch=1&resourceVersion=$firstVersion'}
  - {send: POST /api/v1/namespaces/$ns/services, body: {metadata: {name: b}, spec: {ports: [{port: 80}]}}}
  - {send: DELETE /api/v1/namespaces/$ns/services/b}
  - {send: 'WATCH /api/v1/namespaces/$ns/endpoints?watch=1&resourceVersion=$firstVersion&fieldSelector=metadata.name=a'}

- name: timeout parameter
  steps:
  - {send: 'GET /api/v1/namespaces/$ns/secrets?timeout=1m30s'}
  - {send: 'GET /api/v1/namespaces/$ns/secrets?timeout=30'}
  - {send: 'GET /version?timeout=soon'}

- name: watch of tables
  steps:
  - {send: POST /api/v1/namespaces/$ns/secrets, body: {metadata: {name: a}}}
  - {send: MERGE /api/v1/namespaces/$ns/secrets/a, body: {metadata: {labels: {size: s}}}}
  - {send: DELETE /api/v1/namespaces/$ns/secrets/a}
  - {send: 'WATCH /api/v1/namespaces/$ns/secrets?watch=1&resourceVersion=$firstVersion', headers: {accept: 'application/json;as=Table;v=v1;g=meta.k8s.io'}}
