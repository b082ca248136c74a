# The kinds that Bulkhead stores without acting on them.

- collection: /apis/resource.k8s.io/v1/deviceclasses
  object: {apiVersion: resource.k8s.io/v1, kind: DeviceClass, metadata: {name: $ns}, spec: {selectors: [{cel: {expression: 'false'}}]}}
  changes:
  - {spec: {selectors: [{cel: {expression: 1 == 0}}]}}
  - {spec: {config: [{opaque: {driver: Gpu.example.com, parameters: {sharing: [1, {a: true}]}}}]}}
  creates:
  - {spec: {selectors: [{cel: {expression: 'device.capacity["a.b"].memory.compareTo(quantity("1Gi")) >= 0'}}]}}
  - {spec: {selectors: [{cel: {expression: 'cel.bind(gpu, device.attributes["a.b"], gpu.version.isLessThan(semver("1.0.0")))'}}]}}
  - {spec: {selectors: [{cel: {expression: 'device.driver =='}}]}}
  - {spec: {selectors: [{cel: {expression: other.driver == ''}}]}}
  - {spec: {selectors: [{}]}}
  - {spec: {config: [{}]}}
  - {spec: {config: [{opaque: {}}]}}
  - {spec: {config: [{opaque: {driver: a_b, parameters: [1]}}]}}

- collection: /apis/resource.k8s.io/v1/namespaces/$ns/resourceclaims
  object:
    apiVersion: resource.k8s.io/v1
    kind: ResourceClaim
    metadata: {name: one}
    spec: &claim {devices: {requests: [{name: a, exactly: {deviceClassName: gpu}}]}}
  include: {metadata.yaml: /metadata}
  status: {status: {allocation: {}}}
  creates:
  - {spec: {devices: {requests: [{name: a, exactly: {allocationMode: All, adminAccess: false}}]}}}
  - {spec: {devices: {requests: [{name: a, exactly: {allocationMode: All, count: 2}}]}}}
  - {spec: {devices: {requests: [{name: a, exactly: {allocationMode: Some}}]}}}
  - {spec: {devices: {requests: [{name: a, exactly: {count: -1, deviceClassName: A_B}}]}}}
  - {spec: {devices: {requests: [{name: a, exactly: {adminAccess: true}}]}}}
  - {spec: {devices: {requests: [{name: B}]}}}
  - {spec: {devices: {requests: [{name: b, exactly: {}}, {name: b, exactly: {deviceClassName: gpu}}]}}}
  - {spec: {devices: {requests: [{name: a, firstAvailable: [{name: x, deviceClassName: gpu}]}]}}}
  - spec:
      devices:
        requests: [{name: b, firstAvailable: [{name: x, deviceClassName: gpu}, {name: z, deviceClassName: gpu, count: 2}]}]
        constraints: [{requests: [a, b/x], matchAttribute: example.com/numa}]
        config: [{requests: [b], opaque: {driver: example.com, parameters: {}}}]
  - {spec: {devices: {constraints: [{requests: [a, a, a/x], matchAttribute: numa}, {}]}}}
  updates:
  - {spec: {devices: {requests: [{name: a, exactly: {deviceClassName: other}}]}}}

- collection: /apis/resource.k8s.io/v1/namespaces/$ns/resourceclaimtemplates
  object: {apiVersion: resource.k8s.io/v1, kind: ResourceClaimTemplate, metadata: {name: one}, spec: {spec: *claim}}
  include: {metadata.yaml: /metadata}
  creates:
  - {spec: {metadata: {labels: {a: b}, annotations: {c: d}}}}
  - {spec: {metadata: {labels: {a: b c}}}}
  - {spec: {metadata: {name: fixed}}}
  - {spec: {spec: {devices: {requests: [{name: b}]}}}}
  - {spec: {spec: {devices: {requests: [{name: a, exactly: {adminAccess: true}}]}}}}
  updates:
  - {spec: {metadata: {labels: {a: b}}}}

- collection: /apis/resource.k8s.io/v1/resourceslices
  object:
    apiVersion: resource.k8s.io/v1
    kind: ResourceSlice
    metadata: {name: $ns}
    spec: {driver: example.com, nodeName: no-such-node, pool: {name: rack/one, resourceSliceCount: 1}}
  changes:
  - {spec: {devices: [{name: a}]}}
  - {spec: {pool: {generation: 2}}}
  - spec:
      devices:
      - name: b
        attributes: {index: {int: 0}, example.com/spare: {bool: false}, model: {string: ''}, firmware: {version: 1.2.0-rc.1}}
        capacity: {memory: {value: 1024Mi}}
  creates:
  - {spec: {nodeName: null, allNodes: true}}
  - {spec: {nodeName: null, nodeSelector: {nodeSelectorTerms: [&term {matchExpressions: [{key: rack, operator: Exists}]}]}}}
  - {spec: {nodeName: null, nodeSelector: {nodeSelectorTerms: [*term, *term]}}}
  - {spec: {nodeName: null}}
  - {spec: {allNodes: true}}
  - {spec: {allNodes: false}}
  - {spec: {pool: {name: a//b, generation: -1, resourceSliceCount: 0}}}
  - {spec: {devices: [{name: a}, {name: a}]}}
  - {spec: {devices: [{name: a, attributes: {a-b: {int: 1}, none: {}, both: {int: 1, bool: true}, short: {version: '1.2'}}}]}}
  updates:
  - {spec: {driver: example.org, nodeName: other, pool: {name: other}}}

- collection: /apis/flowcontrol.apiserver.k8s.io/v1/flowschemas
  object:
    apiVersion: flowcontrol.apiserver.k8s.io/v1
    kind: FlowSchema
    metadata: {name: $ns}
    spec: {priorityLevelConfiguration: {name: global-default}}
  # A controller inside kube-apiserver writes the status, which would race with random sequences.
  features: [scripted]
  status: &condition {status: {conditions: [{type: Tested, status: 'False', reason: Test}]}}
  changes:
  - {spec: {matchingPrecedence: 9999}}
  - {spec: {distinguisherMethod: {type: ByUser}}}
  - spec:
      rules:
      - subjects: &nobody [{kind: User, user: {name: nobody}}, {kind: ServiceAccount, serviceAccount: {namespace: none, name: '*'}}]
        resourceRules: [{verbs: [get, list], apiGroups: [''], resources: ['*'], clusterScope: true}]
        nonResourceRules: &paths [{verbs: ['*'], nonResourceURLs: [/, /healthz/*]}]
  creates:
  - {spec: {matchingPrecedence: 1}}
  - {spec: {matchingPrecedence: 10001, distinguisherMethod: {type: ByPod}, priorityLevelConfiguration: {name: A_B}}}
  - {spec: {rules: [{}]}}
  - {spec: {rules: [{nonResourceRules: *paths, subjects: [{kind: Group, user: {name: a}}, {kind: Robot}, {kind: User, user: {}}]}]}}
  - {spec: {rules: [{subjects: *nobody, resourceRules: [{}], nonResourceRules: [{}]}]}}
  - {spec: {rules: [{subjects: *nobody, resourceRules: [{verbs: [fly], apiGroups: ['*', apps], resources: [pods], namespaces: [A_B]}]}]}}
  - {spec: {rules: [{subjects: *nobody, nonResourceRules: [{verbs: ['*', get], nonResourceURLs: [healthz, /a*, /a//b]}]}]}}

- collection: /apis/flowcontrol.apiserver.k8s.io/v1/prioritylevelconfigurations
  object:
    apiVersion: flowcontrol.apiserver.k8s.io/v1
    kind: PriorityLevelConfiguration
    metadata: {name: $ns}
    spec: {type: Limited, limited: {limitResponse: {type: Reject}}}
  status: *condition
  changes:
  - {spec: {limited: {nominalConcurrencyShares: 0}}}
  - {spec: {limited: {lendablePercent: 50, borrowingLimitPercent: 0}}}
  creates:
  - {spec: {limited: {limitResponse: {type: Queue, queuing: {}}}}}
  - {spec: {limited: {limitResponse: {type: Queue}}}}
  - {spec: {limited: {limitResponse: {queuing: {}}}}}
  - {spec: {limited: {limitResponse: {type: Queue, queuing: {queues: 4, queueLengthLimit: -1}}}}}
  - {spec: {limited: {limitResponse: {type: Queue, queuing: {queues: 1024, handSize: 7}}}}}
  - {spec: {limited: {nominalConcurrencyShares: -1, lendablePercent: 101, borrowingLimitPercent: -1}}}
  - {spec: {limited: null, exempt: {}}}
  - {spec: {type: Exempt}}

- collection: /apis/networking.k8s.io/v1/servicecidrs
  object: {apiVersion: networking.k8s.io/v1, kind: ServiceCIDR, metadata: {name: $ns}, spec: {cidrs: ['2001:db8::/112']}}
  include: {metadata.yaml: /metadata}
  status: *condition
  creates:
  - {spec: {cidrs: [192.0.2.0/24, '2001:db8::/112']}}
  - {spec: {cidrs: [192.0.2.0/24, 198.51.100.0/24]}}
  - {spec: {cidrs: [192.0.2.1/24]}}
  - {spec: {cidrs: ['2001:DB8::/112']}}
  updates:
  - {spec: {cidrs: ['2001:db8::/112', 192.0.2.0/24]}}
  - {spec: {cidrs: [192.0.2.0/24]}}

- collection: /apis/networking.k8s.io/v1/ipaddresses
  object:
    apiVersion: networking.k8s.io/v1
    kind: IPAddress
    metadata: {name: $address}
    spec: {parentRef: {group: example.com, resource: gateways, namespace: edge, name: one}}
  features: [fixedName]
  include: {metadata.yaml: /metadata}
  creates:
  - {metadata: {name: 255.255.255.255}}
  - {metadata: {name: '2001:db8:0::1'}}
  - {spec: {parentRef: {group: A_B, resource: a/b, name: null}}}
  updates:
  - {spec: {parentRef: {name: other}}}
