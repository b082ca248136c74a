- collection: /apis/rbac.authorization.k8s.io/v1/namespaces/$ns/roles
  object: {apiVersion: rbac.authorization.k8s.io/v1, kind: Role, metadata: {name: one}, rules: [{apiGroups: [''], resources: [services], verbs: [get]}]}
  changes: &rules
  - {rules: [{apiGroups: [''], resources: [pods], verbs: [get]}]}
  - {rules: [{apiGroups: [apps], resources: ['*'], resourceNames: [web], verbs: ['*']}]}
  creates:
  - {rules: [{apiGroups: [''], resources: [pods]}]}
  - {rules: [{nonResourceURLs: [/metrics], verbs: [get]}]}

- collection: /apis/rbac.authorization.k8s.io/v1/clusterroles
  object: {apiVersion: rbac.authorization.k8s.io/v1, kind: ClusterRole, metadata: {name: $ns}, rules: [{apiGroups: [''], resources: [services], verbs: [get]}]}
  changes: *rules
  creates:
  - {rules: null, aggregationRule: {clusterRoleSelectors: [{matchLabels: {a: b}}]}}
  - {rules: [{nonResourceURLs: [/metrics], verbs: [get]}]}

- collection: /apis/rbac.authorization.k8s.io/v1/namespaces/$ns/rolebindings
  object: {apiVersion: rbac.authorization.k8s.io/v1, kind: RoleBinding, metadata: {name: one}, roleRef: {kind: Role, name: one}}
  changes: &subjects
  - {subjects: [{kind: User, name: nobody}]}
  - {subjects: [{kind: ServiceAccount, name: robot, namespace: $ns}]}
  creates:
  - {subjects: [{kind: ServiceAccount, name: robot}]}
  - {subjects: [{kind: Robot, name: a}]}
  - {subjects: [{kind: User, name: a, namespace: $ns}]}
  updates:
  - {roleRef: {name: other}}

- collection: /apis/rbac.authorization.k8s.io/v1/clusterrolebindings
  object: {apiVersion: rbac.authorization.k8s.io/v1, kind: ClusterRoleBinding, metadata: {name: $ns}, roleRef: {kind: ClusterRole, name: one}}
  changes: *subjects
  creates:
  - {roleRef: {kind: Role}}

- collection: /apis/coordination.k8s.io/v1/namespaces/$ns/leases
  object: {apiVersion: coordination.k8s.io/v1, kind: Lease, metadata: {name: one}}
  features: [needsVersion]
  changes:
  - {spec: {holderIdentity: a, leaseDurationSeconds: 15}}
  - {spec: {holderIdentity: '', leaseTransitions: 0}}
  - {spec: {renewTime: '2020-01-01T00:00:00.000001Z'}}
  creates:
  - {spec: {leaseDurationSeconds: 0}}
  - {spec: {strategy: OldestEmulationVersion}}

- collection: /apis/scheduling.k8s.io/v1/priorityclasses
  object: {apiVersion: scheduling.k8s.io/v1, kind: PriorityClass, metadata: {name: $ns}, value: 0}
  changes:
  - {description: for tests}
  creates:
  - {value: 2000000000}
  - {preemptionPolicy: Never, globalDefault: false}
  updates:
  - {value: 1}

- collection: /apis/storage.k8s.io/v1/storageclasses
  object: {apiVersion: storage.k8s.io/v1, kind: StorageClass, metadata: {name: $ns}, provisioner: example.com/other}
  changes:
  - {allowVolumeExpansion: true}
  - {allowVolumeExpansion: false}
  creates:
  - {parameters: {a: b}, reclaimPolicy: Retain, volumeBindingMode: WaitForFirstConsumer}
  - {reclaimPolicy: Other}
  updates:
  - {provisioner: example.com/third}

- collection: /apis/node.k8s.io/v1/runtimeclasses
  object: {apiVersion: node.k8s.io/v1, kind: RuntimeClass, metadata: {name: $ns}, handler: runc}
  features: [needsVersion]
  changes:
  - {overhead: {podFixed: {cpu: 10m}}}
  - {scheduling: {nodeSelector: {a: b}}}
  updates:
  - {handler: other}

- collection: /apis/certificates.k8s.io/v1/certificatesigningrequests
  object:
    apiVersion: certificates.k8s.io/v1
    kind: CertificateSigningRequest
    metadata: {name: $ns, labels: {signer: other}}
    spec:
      signerName: example.com/other
      usages: [client auth]
      request: LS0tLS1CRUdJTiBDRVJUSUZJQ0FURSBSRVFVRVNULS0tLS0KTUlHT01FSUNBUUF3RHpFTk1Bc0dBMVVFQXd3RWRHVnpkREFxTUFVR0F5dGxjQU1oQU1HcWovTCtvSHhST2hSbwpLdkUwQVJZcmxjZWxaMjQ0VXRPTC9zY1o2WnZ3b0FBd0JRWURLMlZ3QTBFQUx6RUc0RURMcmt0YzVTeUZQTm9OCkJYemlvZmhleWorQ1VvYmpWZVNscjJLMW01YnJ3Q3dicFI3OWk5WEpEamdIM3U3cmFvTnBKdDh0YVFhWkxQN2oKQ0E9PQotLS0tLUVORCBDRVJUSUZJQ0FURSBSRVFVRVNULS0tLS0K
  features: [scripted]
  include: {metadata.yaml: /metadata}
  status: {status: {conditions: [{type: Failed, status: 'True', reason: Test}]}}
  creates:
  - {spec: {request: AAEC}}
  - {spec: {expirationSeconds: 1}}
