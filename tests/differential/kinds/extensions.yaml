# The webhooks and policies match only a resource that does not exist, and the services that they name do not exist either.
- collection: /apis/admissionregistration.k8s.io/v1/validatingwebhookconfigurations
  object:
    apiVersion: admissionregistration.k8s.io/v1
    kind: ValidatingWebhookConfiguration
    metadata: {name: $ns}
    webhooks: &webhooks
    - {name: a.example.com, sideEffects: None, admissionReviewVersions: [v1], clientConfig: {service: {namespace: $ns, name: hook}}}
  features: [needsVersion]
  changes: &webhookChanges
  - {webhooks: [{name: a.example.com, rules: [&rule {operations: [CREATE], apiGroups: [none.example.com], apiVersions: [v1], resources: [none]}]}]}
  - {webhooks: [{name: a.example.com, failurePolicy: Ignore, timeoutSeconds: 5}]}
  - {webhooks: [{name: a.example.com, clientConfig: {caBundle: AAEC}}]}
  - {webhooks: [{name: a.example.com, matchConditions: [{name: all, expression: 'true'}]}]}
  creates:
  - {webhooks: [{name: a.example.com, sideEffects: null}]}
  - {webhooks: [{name: a.example.com, timeoutSeconds: 31}]}
  - {webhooks: [{name: a.example.com, matchConditions: [{name: broken, expression: '1 +'}]}]}

- collection: /apis/admissionregistration.k8s.io/v1/mutatingwebhookconfigurations
  object: {apiVersion: admissionregistration.k8s.io/v1, kind: MutatingWebhookConfiguration, metadata: {name: $ns}, webhooks: *webhooks}
  features: [needsVersion]
  changes: *webhookChanges

- collection: /apis/admissionregistration.k8s.io/v1/validatingadmissionpolicies
  object:
    apiVersion: admissionregistration.k8s.io/v1
    kind: ValidatingAdmissionPolicy
    metadata: {name: $ns}
    spec: {matchConstraints: {resourceRules: [*rule]}, validations: [{expression: 'true'}]}
  features: [needsVersion]
  status: {status: {conditions: [{type: Checked, status: 'True', reason: Test, message: '', lastTransitionTime: '2020-01-01T00:00:00Z'}]}}
  changes:
  - {spec: {failurePolicy: Ignore}}
  - {spec: {variables: [{name: a, expression: '1'}]}}
  creates:
  - {spec: {validations: [{expression: '1 +'}]}}

- collection: /apis/admissionregistration.k8s.io/v1/validatingadmissionpolicybindings
  object:
    apiVersion: admissionregistration.k8s.io/v1
    kind: ValidatingAdmissionPolicyBinding
    metadata: {name: $ns}
    spec: {policyName: none, validationActions: [Deny]}
  features: [needsVersion]
  changes:
  - {spec: {matchResources: {namespaceSelector: {matchLabels: {a: b}}}}}
  - {spec: {validationActions: [Warn]}}

- collection: /apis/admissionregistration.k8s.io/v1beta1/mutatingadmissionpolicies
  object:
    apiVersion: admissionregistration.k8s.io/v1beta1
    kind: MutatingAdmissionPolicy
    metadata: {name: $ns}
    spec:
      matchConstraints: {resourceRules: [*rule]}
      reinvocationPolicy: Never
      mutations: [{patchType: JSONPatch, jsonPatch: {expression: '[JSONPatch{op: "remove", path: "/a"}]'}}]
  features: [needsVersion]
  changes:
  - {spec: {failurePolicy: Ignore}}

- collection: /apis/admissionregistration.k8s.io/v1beta1/mutatingadmissionpolicybindings
  object: {apiVersion: admissionregistration.k8s.io/v1beta1, kind: MutatingAdmissionPolicyBinding, metadata: {name: $ns}, spec: {policyName: none}}
  features: [needsVersion]
  changes:
  - {spec: {matchResources: {namespaceSelector: {matchLabels: {a: b}}}}}

- collection: /apis/apiregistration.k8s.io/v1/apiservices
  object:
    apiVersion: apiregistration.k8s.io/v1
    kind: APIService
    metadata: {name: v1.$ns.example.com}
    spec: {group: $ns.example.com, version: v1, groupPriorityMinimum: 100, versionPriority: 10, service: {namespace: $ns, name: none}}
  features: [scripted, fixedName]
  status: {status: {conditions: [{type: Checked, status: 'True'}]}}
  changes:
  - {spec: {versionPriority: 20}}

- collection: /apis/apiextensions.k8s.io/v1/customresourcedefinitions
  object:
    apiVersion: apiextensions.k8s.io/v1
    kind: CustomResourceDefinition
    metadata: {name: gadgets.$ns.example.com}
    spec:
      group: $ns.example.com
      scope: Cluster
      names: {kind: Gadget, plural: gadgets}
      versions: [{name: v1, served: true, storage: true, schema: {openAPIV3Schema: {type: object}}}]
  features: [scripted, fixedName, lingers]
  status: {status: {storedVersions: [v1]}}
  changes:
  - {spec: {names: {categories: [tests]}}}
  creates:
  - {spec: {versions: [{name: v1, storage: false}]}}
  - {spec: {versions: [{name: v1, schema: {openAPIV3Schema: {properties: {a: {}}}}}]}}
  - {spec: {scope: Other}}

- collection: /apis/example.com/v1/namespaces/$ns/widgets
  setup:
  - send: APPLY /apis/apiextensions.k8s.io/v1/customresourcedefinitions/widgets.example.com?fieldManager=setup
    body:
      apiVersion: apiextensions.k8s.io/v1
      kind: CustomResourceDefinition
      metadata: {name: widgets.example.com}
      spec:
        group: example.com
        scope: Namespaced
        names: {kind: Widget, plural: widgets}
        versions:
        - name: v1
          served: true
          storage: true
          subresources: {status: {}, scale: {specReplicasPath: .spec.replicas, statusReplicasPath: .status.replicas}}
          additionalPrinterColumns: [{name: Size, type: integer, jsonPath: .spec.size}]
          schema:
            openAPIV3Schema:
              type: object
              properties:
                status: {type: object, properties: {replicas: {type: integer}, phase: {type: string}}}
                spec:
                  type: object
                  required: [size]
                  x-kubernetes-validations: [{rule: self.size != 13, message: is unlucky}]
                  properties:
                    size: {type: integer, minimum: 1}
                    replicas: {type: integer, default: 1}
                    colour: {type: string, enum: [red, green]}
                    code: {type: string, maxLength: 3, pattern: '^[a-z]*$'}
                    options: {type: object, additionalProperties: {type: string}}
                    selector: {type: object, x-kubernetes-map-type: atomic, additionalProperties: {type: string}}
                    free: {type: object, x-kubernetes-preserve-unknown-fields: true}
                    steps: {type: array, maxItems: 2, items: {type: string}}
                    tags: {type: array, x-kubernetes-list-type: set, items: {type: string}}
                    parts:
                      type: array
                      x-kubernetes-list-type: map
                      x-kubernetes-list-map-keys: [name]
                      items: {type: object, required: [name], properties: {name: {type: string}, count: {type: integer, default: 1}}}
  - {send: GET /apis/example.com/v1/namespaces/$ns/widgets, until: 200}
  object: {apiVersion: example.com/v1, kind: Widget, metadata: {name: one}, spec: {size: 1}}
  features: [custom, scale, needsVersion]
  include: {metadata.yaml: /metadata}
  status: {status: {phase: Ready, replicas: 1}}
  changes:
  - {spec: {size: 2}}
  - {spec: {replicas: 3}}
  - {spec: {colour: red}}
  - {spec: {colour: green}}
  - {spec: {options: {a: '1'}}}
  - {spec: {options: {a: '2', b: '1'}}}
  - {spec: {selector: {a: '1'}}}
  - {spec: {selector: {b: '1'}}}
  - {spec: {free: {a: {b: 1}}}}
  - {spec: {free: {a: {c: [1]}}}}
  - {spec: {steps: [a, b]}}
  - {spec: {tags: [a, b]}}
  - {spec: {tags: [c, a]}}
  - {spec: {parts: [{name: a}]}}
  - {spec: {parts: [{name: b}, {name: a, count: 2}]}}
  - {metadata: {finalizers: [example.com/one]}}
  creates:
  - {spec: {size: null}}
  - {spec: {size: 0}}
  - {spec: {size: 13}}
  - {spec: {size: large}}
  - {spec: {colour: blue}}
  - {spec: {code: long}}
  - {spec: {code: A}}
  - {spec: {steps: [a, b, c]}}
  - {spec: {tags: [a, a]}}
  - {spec: {parts: [{count: 1}]}}
  - {spec: {surplus: 1}}
  - {status: {phase: Early}}
