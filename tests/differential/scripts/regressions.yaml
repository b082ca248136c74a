# Differences that random sequences have found, and other cases of the same causes.
- name: field managers
  steps:
  - send: POST /apis/apps/v1/namespaces/$ns/statefulsets?fieldManager=alpha
    body:
      metadata: {name: a}
      spec:
        replicas: 0
        updateStrategy: {type: RollingUpdate}
        selector: {matchLabels: {a: b}}
        template: {metadata: {labels: {a: b}}, spec: {containers: [{name: a, image: a}]}}
  - send: APPLY /apis/apps/v1/namespaces/$ns/statefulsets/a?fieldManager=beta
    body: {apiVersion: apps/v1, kind: StatefulSet, spec: {template: {spec: {terminationGracePeriodSeconds: 0, containers: [{name: a, image: b}]}}}}
  - {send: 'MERGE /apis/apps/v1/namespaces/$ns/statefulsets/a?fieldManager=beta', body: {spec: {updateStrategy: {rollingUpdate: {partition: 0}}}}}
  - {send: POST /api/v1/namespaces/$ns/services, body: {metadata: {name: a}, spec: {ports: [{name: a, port: 80}]}}}
  - {send: 'JSONPATCH /api/v1/namespaces/$ns/services/a?fieldManager=beta', body: [{op: add, path: /spec/ports/0, value: {name: b, port: 80}}]}
  - send: POST /apis/admissionregistration.k8s.io/v1beta1/mutatingadmissionpolicybindings?fieldManager=alpha
    body: {metadata: {name: $ns}, spec: {policyName: none, matchResources: &resources {namespaceSelector: {matchLabels: {a: b}}}}}
  - send: APPLY /apis/admissionregistration.k8s.io/v1beta1/mutatingadmissionpolicybindings/$ns?fieldManager=beta
    body: {apiVersion: admissionregistration.k8s.io/v1beta1, kind: MutatingAdmissionPolicyBinding, metadata: {name: $ns}, spec: {matchResources: *resources}}

- name: duplicate finalizers
  steps:
  - {send: POST /api/v1/namespaces/$ns/configmaps, body: {metadata: {name: a, finalizers: [example.com/a]}}}
  - {send: 'JSONPATCH /api/v1/namespaces/$ns/configmaps/a?fieldManager=beta', body: [{op: add, path: /metadata/finalizers/0, value: example.com/a}]}
  - {send: 'MERGE /api/v1/namespaces/$ns/configmaps/a?fieldManager=gamma', body: {metadata: {finalizers: [example.com/a, example.com/b, example.com/a]}}}
  - {send: 'MERGE /api/v1/namespaces/$ns/configmaps/a?fieldManager=alpha', body: {metadata: {finalizers: [example.com/a]}}}

- name: an apply empties a struct that another manager owns
  steps:
  - send: POST /apis/apps/v1/namespaces/$ns/statefulsets?fieldManager=alpha
    body:
      metadata: {name: a}
      spec:
        replicas: 0
        ordinals: {start: 1}
        selector: &selector {matchLabels: {a: b}}
        template:
          metadata: {labels: {a: b}}
          spec: {containers: [{name: a, image: a, env: [{name: A, valueFrom: {fieldRef: {fieldPath: metadata.name}}}]}]}
  - send: APPLY /apis/apps/v1/namespaces/$ns/statefulsets/a?fieldManager=beta&force=true
    body: &set {apiVersion: apps/v1, kind: StatefulSet, metadata: {name: a}}
    with: {spec: {ordinals: {start: 2}, template: {spec: {containers: [{name: a, env: [{name: A, valueFrom: {fieldRef: {fieldPath: metadata.uid}}}]}]}}}}
  - {send: 'APPLY /apis/apps/v1/namespaces/$ns/statefulsets/a?fieldManager=beta', body: *set}

- name: an apply removes an implicit field
  steps:
  - {send: 'POST /apis/networking.k8s.io/v1/namespaces/$ns/networkpolicies?fieldManager=alpha', body: {metadata: {name: a}, spec: {ingress: [{}]}}}
  - send: APPLY /apis/networking.k8s.io/v1/namespaces/$ns/networkpolicies/a?fieldManager=beta
    body: &policy {apiVersion: networking.k8s.io/v1, kind: NetworkPolicy, metadata: {name: a}, spec: {ingress: [{}]}}
    with: {spec: {podSelector: {}}}
  - {send: 'APPLY /apis/networking.k8s.io/v1/namespaces/$ns/networkpolicies/a?fieldManager=beta', body: *policy}
  - {send: MERGE /apis/networking.k8s.io/v1/namespaces/$ns/networkpolicies/a, body: {spec: {podSelector: {matchLabels: {}}}}}

- name: repeated policy types
  steps:
  - {send: POST /apis/networking.k8s.io/v1/namespaces/$ns/networkpolicies, body: {metadata: {name: a}, spec: {policyTypes: [Egress, Egress]}}}
  - {send: MERGE /apis/networking.k8s.io/v1/namespaces/$ns/networkpolicies/a, body: {spec: {policyTypes: [Egress, Egress, Ingress]}}}

- name: writing back an object changes nothing
  steps:
  - {send: POST /apis/discovery.k8s.io/v1/namespaces/$ns/endpointslices, body: {metadata: {name: a}, addressType: IPv4, endpoints: [{addresses: [192.0.2.1]}]}}
  - {send: EDIT /apis/discovery.k8s.io/v1/namespaces/$ns/endpointslices/a, body: {}}

- name: lists in a strategic merge patch
  steps:
  - {send: POST /api/v1/namespaces/$ns/serviceaccounts, body: {metadata: {name: a}, imagePullSecrets: [{name: a}], secrets: [{name: a}]}}
  - {send: STRATEGIC /api/v1/namespaces/$ns/serviceaccounts/a, body: {imagePullSecrets: [{name: b}], secrets: [{name: b}]}}
  - {send: POST /apis/policy/v1/namespaces/$ns/poddisruptionbudgets, body: {metadata: {name: a}, spec: {minAvailable: 1}}}
  - {send: STRATEGIC /apis/policy/v1/namespaces/$ns/poddisruptionbudgets/a, body: {spec: {selector: {matchLabels: {a: b, c: null}}}}}
  - {send: STRATEGIC /apis/policy/v1/namespaces/$ns/poddisruptionbudgets/a, body: {spec: {selector: {matchLabels: {c: null}}}}}

- name: generation
  steps:
  - send: POST /apis/apps/v1/namespaces/$ns/daemonsets?fieldManager=alpha
    body: &daemons
      metadata: {name: a}
      spec: {updateStrategy: {type: OnDelete}, selector: *selector, template: &template {metadata: {labels: {a: b}}, spec: {containers: [{name: a, image: a}]}}}
  - {send: 'PUT /apis/apps/v1/namespaces/$ns/daemonsets/a?fieldManager=beta', body: *daemons}
  - {send: MERGE /apis/apps/v1/namespaces/$ns/daemonsets/a, body: {spec: {updateStrategy: {rollingUpdate: {}}}}}
  - {send: MERGE /apis/apps/v1/namespaces/$ns/daemonsets/a, body: {spec: {updateStrategy: {rollingUpdate: {maxSurge: 1}}}}}
  - {send: EDIT /apis/apps/v1/namespaces/$ns/daemonsets/a, body: {}}
  - {send: POST /apis/apps/v1/namespaces/$ns/deployments, body: {metadata: {name: a}, spec: {replicas: 0, selector: *selector, template: *template}}}
  - {send: MERGE /apis/apps/v1/namespaces/$ns/deployments/a, body: {metadata: {annotations: {a: b}}}}

- name: a job without labels inherits those of its template
  steps:
  - send: POST /apis/batch/v1/namespaces/$ns/jobs
    body: {metadata: {name: a}, spec: {suspend: true, template: {metadata: {labels: {a: b}}, spec: {restartPolicy: Never, containers: [{name: a, image: a}]}}}}
  - {send: 'GET /apis/batch/v1/namespaces/$ns/jobs?labelSelector=job-name=a'}
  - {send: JSONPATCH /apis/batch/v1/namespaces/$ns/jobs/a, body: [{op: replace, path: /metadata/labels, value: {c: d}}]}
  - {send: 'MERGE /apis/batch/v1/namespaces/$ns/jobs/a?fieldManager=beta', body: {metadata: {labels: null}}}

- name: a put without the finalizers of a namespace
  steps:
  - {send: 'APPLY /api/v1/namespaces/$ns-a?fieldManager=alpha', body: &namespace {apiVersion: v1, kind: Namespace, metadata: {name: $ns-a}}}
  - {send: 'APPLY /api/v1/namespaces/$ns-a?fieldManager=beta', body: *namespace, with: {metadata: {annotations: {a: b}}}}
  - {send: 'PUT /api/v1/namespaces/$ns-a?fieldManager=alpha', body: *namespace}

- name: an apply empties a map of a custom resource
  steps:
  - send: POST /apis/apiextensions.k8s.io/v1/customresourcedefinitions
    body:
      metadata: {name: widgets.$ns.example.com}
      spec:
        group: $ns.example.com
        scope: Cluster
        names: {kind: Widget, plural: widgets}
        versions:
        - name: v1
          served: true
          storage: true
          schema: {openAPIV3Schema: {type: object, properties: {options: {type: object, additionalProperties: {type: string}}}}}
  - {send: GET /apis/$ns.example.com/v1/widgets, until: 200}
  - send: APPLY /apis/$ns.example.com/v1/widgets/a?fieldManager=alpha
    body: &widget {apiVersion: $ns.example.com/v1, kind: Widget, metadata: {name: a}, options: {}}
    with: {options: {a: b}}
  - {send: 'APPLY /apis/$ns.example.com/v1/widgets/a?fieldManager=alpha', body: *widget}

- name: a patch removes the limits of a LimitRange
  steps:
  - {send: 'POST /api/v1/namespaces/$ns/limitranges?fieldManager=alpha', body: {metadata: {name: a}, spec: {limits: [{type: Pod, max: {cpu: '1'}}]}}}
  - {send: 'MERGE /api/v1/namespaces/$ns/limitranges/a?fieldManager=beta', body: {spec: {limits: null}}}

- name: an empty apply to an event
  steps:
  - {send: POST /api/v1/namespaces/$ns/events, body: {metadata: {name: a}, involvedObject: {kind: Pod, namespace: $ns, name: a}}}
  - {send: 'APPLY /api/v1/namespaces/$ns/events/a?fieldManager=beta', body: {apiVersion: v1, kind: Event, metadata: {name: a}}}
