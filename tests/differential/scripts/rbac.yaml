# Each user has one verb on Secrets, and the same verb on the `scale` subresource of Deployments.
- name: rbac verbs
  steps:
  - send: POST /apis/rbac.authorization.k8s.io/v1/namespaces/$ns/roles
    body: {metadata: {name: get}, rules: [{apiGroups: ['', apps], resources: [secrets, deployments/scale], verbs: [get]}]}
  - send: POST /apis/rbac.authorization.k8s.io/v1/namespaces/$ns/rolebindings
    body: {metadata: {name: get}, roleRef: {kind: Role, name: get}, subjects: [{kind: User, name: get}]}
  - send: POST /apis/rbac.authorization.k8s.io/v1/namespaces/$ns/roles
    body: {metadata: {name: list}, rules: [{apiGroups: ['', apps], resources: [secrets, deployments/scale], verbs: [list]}]}
  - send: POST /apis/rbac.authorization.k8s.io/v1/namespaces/$ns/rolebindings
    body: {metadata: {name: list}, roleRef: {kind: Role, name: list}, subjects: [{kind: User, name: list}]}
  - send: POST /apis/rbac.authorization.k8s.io/v1/namespaces/$ns/roles
    body: {metadata: {name: watch}, rules: [{apiGroups: ['', apps], resources: [secrets, deployments/scale], verbs: [watch]}]}
  - send: POST /apis/rbac.authorization.k8s.io/v1/namespaces/$ns/rolebindings
    body: {metadata: {name: watch}, roleRef: {kind: Role, name: watch}, subjects: [{kind: User, name: watch}]}
  - send: POST /apis/rbac.authorization.k8s.io/v1/namespaces/$ns/roles
    body: {metadata: {name: create}, rules: [{apiGroups: ['', apps], resources: [secrets, deployments/scale], verbs: [create]}]}
  - send: POST /apis/rbac.authorization.k8s.io/v1/namespaces/$ns/rolebindings
    body: {metadata: {name: create}, roleRef: {kind: Role, name: create}, subjects: [{kind: User, name: create}]}
  - send: POST /apis/rbac.authorization.k8s.io/v1/namespaces/$ns/roles
    body: {metadata: {name: update}, rules: [{apiGroups: ['', apps], resources: [secrets, deployments/scale], verbs: [update]}]}
  - send: POST /apis/rbac.authorization.k8s.io/v1/namespaces/$ns/rolebindings
    body: {metadata: {name: update}, roleRef: {kind: Role, name: update}, subjects: [{kind: User, name: update}]}
  - send: POST /apis/rbac.authorization.k8s.io/v1/namespaces/$ns/roles
    body: {metadata: {name: patch}, rules: [{apiGroups: ['', apps], resources: [secrets, deployments/scale], verbs: [patch]}]}
  - send: POST /apis/rbac.authorization.k8s.io/v1/namespaces/$ns/rolebindings
    body: {metadata: {name: patch}, roleRef: {kind: Role, name: patch}, subjects: [{kind: User, name: patch}]}
  - send: POST /apis/rbac.authorization.k8s.io/v1/namespaces/$ns/roles
    body: {metadata: {name: delete}, rules: [{apiGroups: ['', apps], resources: [secrets, deployments/scale], verbs: [delete]}]}
  - send: POST /apis/rbac.authorization.k8s.io/v1/namespaces/$ns/rolebindings
    body: {metadata: {name: delete}, roleRef: {kind: Role, name: delete}, subjects: [{kind: User, name: delete}]}
  - send: POST /apis/rbac.authorization.k8s.io/v1/namespaces/$ns/roles
    body: {metadata: {name: deletecollection}, rules: [{apiGroups: ['', apps], resources: [secrets, deployments/scale], verbs: [deletecollection]}]}
  - send: POST /apis/rbac.authorization.k8s.io/v1/namespaces/$ns/rolebindings
    body: {metadata: {name: deletecollection}, roleRef: {kind: Role, name: deletecollection}, subjects: [{kind: User, name: deletecollection}]}
  - send: POST /apis/apps/v1/namespaces/$ns/deployments
    body:
      metadata: {name: a}
      spec: {replicas: 0, selector: {matchLabels: {a: b}}, template: {metadata: {labels: {a: b}}, spec: {containers: [{name: a, image: a}]}}}
  - {send: DELETE /api/v1/namespaces/$ns/secrets, headers: {impersonate-user: deletecollection}, until: 200}
  - {send: POST /api/v1/namespaces/$ns/secrets, headers: {impersonate-user: create}, body: {metadata: {name: a}, data: {k: MQ==}}}
  - {send: POST /api/v1/namespaces/$ns/secrets, headers: {impersonate-user: update}, body: {metadata: {name: a}, data: {k: MQ==}}}
  - {send: GET /api/v1/namespaces/$ns/secrets/a, headers: {impersonate-user: get}}
  - {send: GET /api/v1/namespaces/$ns/secrets/a, headers: {impersonate-user: list}}
  - {send: GET /api/v1/namespaces/$ns/secrets, headers: {impersonate-user: list}}
  - {send: GET /api/v1/namespaces/$ns/secrets, headers: {impersonate-user: get}}
  - {send: GET /api/v1/secrets, headers: {impersonate-user: list}}
  - {send: 'GET /api/v1/namespaces/$ns/secrets?watch=1', headers: {impersonate-user: list}}
  - {send: PUT /api/v1/namespaces/$ns/secrets/a, headers: {impersonate-user: update}, body: {metadata: {name: a}, data: {k: MQ==}}}
  - {send: PUT /api/v1/namespaces/$ns/secrets/b, headers: {impersonate-user: update}, body: {metadata: {name: b}}}
  - {send: PUT /api/v1/namespaces/$ns/secrets/a, headers: {impersonate-user: patch}, body: {metadata: {name: a}, data: {k: MQ==}}}
  - {send: MERGE /api/v1/namespaces/$ns/secrets/a, headers: {impersonate-user: patch}, body: {data: {l: Mg==}}}
  - {send: MERGE /api/v1/namespaces/$ns/secrets/a, headers: {impersonate-user: get}, body: {}}
  - {send: MERGE /api/v1/namespaces/$ns/secrets/b, headers: {impersonate-user: patch}, body: {}}
  - {send: 'APPLY /api/v1/namespaces/$ns/secrets/a?fieldManager=a', headers: {impersonate-user: patch}, body: {apiVersion: v1, kind: Secret, metadata: {name: a}}}
  - {send: 'APPLY /api/v1/namespaces/$ns/secrets/b?fieldManager=a', headers: {impersonate-user: patch}, body: {apiVersion: v1, kind: Secret, metadata: {name: b}}}
  - {send: 'APPLY /api/v1/namespaces/$ns/secrets/b?fieldManager=a', headers: {impersonate-user: create}, body: {apiVersion: v1, kind: Secret, metadata: {name: b}}}
  - {send: GET /apis/apps/v1/namespaces/$ns/deployments/a/scale, headers: {impersonate-user: get}}
  - {send: GET /apis/apps/v1/namespaces/$ns/deployments/a, headers: {impersonate-user: get}}
  - {send: MERGE /apis/apps/v1/namespaces/$ns/deployments/a/scale, headers: {impersonate-user: patch}, body: {spec: {replicas: 1}}}
  - {send: MERGE /apis/apps/v1/namespaces/$ns/deployments/a/scale, headers: {impersonate-user: update}, body: {spec: {replicas: 1}}}
  - {send: PUT /apis/apps/v1/namespaces/$ns/deployments/a/scale, headers: {impersonate-user: update}, body: {apiVersion: autoscaling/v1, kind: Scale, metadata: {name: a}, spec: {replicas: 0}}}
  - {send: DELETE /api/v1/namespaces/$ns/secrets, headers: {impersonate-user: delete}}
  - {send: DELETE /api/v1/namespaces/$ns/secrets/a, headers: {impersonate-user: deletecollection}}
  - {send: DELETE /api/v1/namespaces/$ns/secrets/a, headers: {impersonate-user: delete}}
  - {send: POST /api/v1/namespaces/$ns/secrets, headers: {impersonate-user: create}, body: {metadata: {name: a}, data: {k: MQ==}}}
  - {send: DELETE /api/v1/namespaces/$ns/secrets, headers: {impersonate-user: deletecollection}}
  - {send: GET /api/v1/nodes, headers: {impersonate-user: get}}
  - {send: GET /apis/events.k8s.io/v1/namespaces/$ns/events, headers: {impersonate-user: get}}

- name: rbac for events
  steps:
  - send: POST /apis/rbac.authorization.k8s.io/v1/namespaces/$ns/roles
    body: {metadata: {name: recorder}, rules: [{apiGroups: [events.k8s.io], resources: [events], verbs: [create]}]}
  - send: POST /apis/rbac.authorization.k8s.io/v1/namespaces/$ns/rolebindings
    body: {metadata: {name: recorder}, roleRef: {kind: Role, name: recorder}, subjects: [{kind: User, name: recorder}]}
  - {send: POST /api/v1/namespaces/$ns/events, headers: {impersonate-user: recorder}, body: {metadata: {name: a}, involvedObject: {namespace: $ns}}}

- name: a put that creates needs both permissions
  steps:
  - send: POST /apis/rbac.authorization.k8s.io/v1/namespaces/$ns/roles
    body: {metadata: {name: a}, rules: [{apiGroups: [coordination.k8s.io], resources: [leases], verbs: [list, update]}]}
  - {send: POST /apis/rbac.authorization.k8s.io/v1/namespaces/$ns/rolebindings, body: {metadata: {name: a}, roleRef: {kind: Role, name: a}, subjects: [{kind: User, name: a}]}}
  - {send: GET /apis/coordination.k8s.io/v1/namespaces/$ns/leases, headers: &user {impersonate-user: a}, until: 200}
  - {send: PUT /apis/coordination.k8s.io/v1/namespaces/$ns/leases/a, headers: *user, body: {metadata: {name: a}}}
  - {send: JSONPATCH /apis/rbac.authorization.k8s.io/v1/namespaces/$ns/roles/a, body: [{op: replace, path: /rules/0/verbs, value: [get, create]}]}
  - {send: GET /apis/coordination.k8s.io/v1/namespaces/$ns/leases/a, headers: *user, until: 404}
  - {send: PUT /apis/coordination.k8s.io/v1/namespaces/$ns/leases/a, headers: *user, body: {metadata: {name: a}}}
  - {send: JSONPATCH /apis/rbac.authorization.k8s.io/v1/namespaces/$ns/roles/a, body: [{op: add, path: /rules/0/verbs/0, value: update}]}
  - {send: PUT /apis/coordination.k8s.io/v1/namespaces/$ns/leases/a, headers: *user, body: {metadata: {name: a}}, until: 201}

- name: reviews
  steps:
  - send: POST /apis/authorization.k8s.io/v1/selfsubjectaccessreviews
    headers: {impersonate-user: nobody}
    body: &review {spec: {resourceAttributes: {verb: get, resource: pods}}}
  - {send: POST /apis/authorization.k8s.io/v1/selfsubjectaccessreviews, body: *review, headers: {accept: 'application/json;as=Table;v=v1;g=meta.k8s.io'}}
  - {send: POST /apis/authorization.k8s.io/v1/subjectaccessreviews, body: *review, with: {spec: {user: nobody}}}
  - {send: POST /apis/authorization.k8s.io/v1/subjectaccessreviews, body: *review}
  - {send: POST /apis/authorization.k8s.io/v1/subjectaccessreviews, body: {spec: {user: nobody, nonResourceAttributes: {verb: get, path: /metrics}}}}
  - {send: POST /apis/authentication.k8s.io/v1/selfsubjectreviews, body: {}, headers: {impersonate-user: nobody}}
  - {send: POST /apis/authentication.k8s.io/v1/tokenreviews, body: {spec: {token: wrong}}}
  - {send: POST /apis/authentication.k8s.io/v1/tokenreviews, body: {}}
  - {send: GET /apis/authentication.k8s.io/v1/tokenreviews}
