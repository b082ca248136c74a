- collection: /api/v1/namespaces/$ns/configmaps
  object: {apiVersion: v1, kind: ConfigMap, metadata: {name: one}}
  include: {metadata.yaml: /metadata}
  changes:
  - {data: {a: '1'}}
  - {data: {a: '2', b: ''}}
  - {binaryData: {c: AAEC}}
  - {immutable: false}
  - {metadata: {finalizers: [example.com/one]}}
  - {metadata: {finalizers: [example.com/two]}}
  creates:
  - {data: {}}
  - {data: {'a b': c}}
  - {data: {a: b}, binaryData: {a: AAEC}}
  - {data: {a: 1}}
  - {binaryData: {a: '!'}}
  - {metadata: {namespace: other}}
  - {metadata: {labels: {'a b': c}}}
  - {metadata: {labels: {a: 'b c'}}}
  - {metadata: {annotations: {'a b': c}}}
  - {metadata: {finalizers: [plain]}}
  - {metadata: {ownerReferences: [{apiVersion: v1, kind: ConfigMap, name: a}]}}
  - {metadata: {resourceVersion: '1'}}
  - {metadata: {generation: 7, creationTimestamp: '2020-01-01T00:00:00Z'}}
  - {kind: Secret}
  - {apiVersion: v2}
  - {apiVersion: null, kind: null}
  updates:
  - {metadata: {uid: 00000000-0000-0000-0000-000000000000}}
  - {metadata: {name: other}}

- collection: /api/v1/namespaces/$ns/secrets
  object: {apiVersion: v1, kind: Secret, metadata: {name: one}}
  include: {metadata.yaml: /metadata}
  changes:
  - {data: {a: MQ==}}
  - {data: {a: Mg==, b: ''}}
  - {stringData: {a: three}}
  creates:
  - {type: kubernetes.io/tls}
  - {type: kubernetes.io/dockerconfigjson, stringData: {.dockerconfigjson: '{}'}}
  - {type: kubernetes.io/service-account-token}
  - {data: {'': MQ==}}
  updates:
  - {type: example.com/other}

- collection: /api/v1/namespaces/$ns/serviceaccounts
  object: {apiVersion: v1, kind: ServiceAccount, metadata: {name: one}}
  include: {metadata.yaml: /metadata}
  changes:
  - {automountServiceAccountToken: false}
  - {automountServiceAccountToken: true}
  - {imagePullSecrets: [{name: a}]}
  - {imagePullSecrets: [{name: b}]}
  - {secrets: [{name: a}]}

- collection: /api/v1/namespaces/$ns/pods
  object: {apiVersion: v1, kind: Pod, metadata: {name: one}, spec: {automountServiceAccountToken: false, containers: [{name: main, image: 'hello:1'}]}}
  include: {metadata.yaml: /metadata, pod-fields.yaml: /spec}
  features: [needsVersion]
  status: {status: {conditions: [{type: example.com/ready, status: 'True'}]}}
  changes:
  - {spec: {containers: [{name: main, image: 'hello:2'}]}}
  - {spec: {activeDeadlineSeconds: 3600}}
  creates:
  - {spec: {automountServiceAccountToken: null}}
  - {spec: {automountServiceAccountToken: true}}
  - {spec: {serviceAccountName: missing}}
  - {spec: {priorityClassName: missing}}
  - {spec: {priorityClassName: system-node-critical}}
  - {spec: {runtimeClassName: missing}}
  - {spec: {containers: [{name: main, resources: {limits: {cpu: '1', memory: 1Gi}}}]}}
  updates:
  - {spec: {restartPolicy: Never}}
  - {spec: {containers: [{name: side, image: a}]}}

- collection: /api/v1/namespaces/$ns/podtemplates
  object: {apiVersion: v1, kind: PodTemplate, metadata: {name: one}, template: {spec: {containers: [{name: main, image: 'hello:1'}]}}}
  changes:
  - {template: {metadata: {labels: {a: b}}}}
  - {template: {spec: {containers: [{name: main, image: 'hello:2'}]}}}

- collection: /api/v1/namespaces/$ns/replicationcontrollers
  object:
    apiVersion: v1
    kind: ReplicationController
    metadata: {name: one}
    spec: {replicas: 0, template: {metadata: {labels: {app: one}}, spec: {containers: [{name: main, image: 'hello:1'}]}}}
  features: [scale, lingers]
  include: {metadata.yaml: /metadata}
  status: {status: {conditions: [{type: Checked, status: 'True'}]}}
  changes:
  - {spec: {minReadySeconds: 5}}
  - {spec: {template: {spec: {containers: [{name: main, image: 'hello:2'}]}}}}
  creates:
  - {spec: {replicas: null}}
  - {spec: {selector: {app: other}}}

- collection: /api/v1/namespaces/$ns/services
  object: {apiVersion: v1, kind: Service, metadata: {name: one}, spec: {ports: [{name: http, port: 80}]}}
  include: {metadata.yaml: /metadata}
  status: {status: {conditions: [{type: Checked, status: 'True', reason: Test, message: '', lastTransitionTime: '2020-01-01T00:00:00Z'}]}}
  changes:
  - {spec: {selector: {app: one}}}
  - {spec: {selector: {tier: front}}}
  - {spec: {ports: [{name: http, port: 80, targetPort: 8080}]}}
  - {spec: {ports: [{name: dns, port: 53, protocol: UDP}]}}
  - {spec: {type: NodePort}}
  - {spec: {type: ClusterIP}}
  - {spec: {sessionAffinity: ClientIP}}
  - {spec: {internalTrafficPolicy: Local}}
  - {spec: {publishNotReadyAddresses: true}}
  creates:
  - {spec: {clusterIP: None}}
  - {spec: {clusterIP: None, selector: {app: one}, ports: null}}
  - {spec: {clusterIP: 10.96.0.77}}
  - {spec: {clusterIP: 192.0.2.1}}
  - {spec: {type: ExternalName, externalName: example.com, ports: null}}
  - {spec: {type: ExternalName}}
  - {spec: {type: LoadBalancer}}
  - {spec: {type: LoadBalancer, loadBalancerClass: example.com/other, allocateLoadBalancerNodePorts: false}}
  - {spec: {type: NodePort, externalTrafficPolicy: Local, ports: [{name: http, nodePort: 30007}]}}
  - {spec: {type: NodePort, ports: [{name: http, nodePort: 80}]}}
  - {spec: {ipFamilyPolicy: PreferDualStack}}
  - {spec: {ipFamilies: [IPv6]}}
  - {spec: {ports: [{name: http, targetPort: web, appProtocol: http}]}}
  - {spec: {ports: [{port: 80}, {port: 81}]}}
  - {spec: {ports: [{name: http, nodePort: 30007}]}}
  - {spec: {type: Other}}
  updates:
  - {spec: {clusterIP: None}}
  - {spec: {type: ExternalName, externalName: example.com}}

- collection: /api/v1/namespaces/$ns/endpoints
  object: {apiVersion: v1, kind: Endpoints, metadata: {name: one}}
  changes:
  - {subsets: [{addresses: [{ip: 192.0.2.1}], ports: [{port: 80}]}]}
  - {subsets: [{notReadyAddresses: [{ip: 192.0.2.2, hostname: b}], ports: [{name: a, port: 81}]}]}
  creates:
  - {subsets: [{addresses: [{ip: 127.0.0.1}], ports: [{port: 80}]}]}

- collection: /api/v1/namespaces/$ns/persistentvolumeclaims
  object:
    apiVersion: v1
    kind: PersistentVolumeClaim
    metadata: {name: one}
    spec: {storageClassName: '', accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Mi}}}
  features: [lingers]
  include: {metadata.yaml: /metadata}
  status: {status: {conditions: [{type: Checked, status: 'True'}]}}
  creates:
  - {spec: {storageClassName: other, volumeMode: Filesystem, selector: {matchLabels: {a: b}}}}
  - {spec: {accessModes: [Sometimes]}}
  - {spec: {resources: null}}
  updates:
  - {spec: {accessModes: [ReadWriteMany]}}

- collection: /api/v1/persistentvolumes
  object:
    apiVersion: v1
    kind: PersistentVolume
    metadata: {name: $ns}
    spec: {storageClassName: $ns, capacity: {storage: 1Mi}, accessModes: [ReadWriteOnce], nfs: {server: 192.0.2.1, path: /one}}
  features: [lingers]
  status: {status: {message: checked}}
  changes:
  - {spec: {mountOptions: [hard]}}
  - {spec: {capacity: {storage: 2Mi}}}
  creates:
  - {spec: {nfs: null, hostPath: {path: /srv}}}
  - {spec: {nfs: null, csi: {driver: csi.example.com, volumeHandle: a}}}
  - {spec: {nfs: null}}
  updates:
  - {spec: {nfs: {path: /other}}}

- collection: /api/v1/namespaces/$ns/limitranges
  object: {apiVersion: v1, kind: LimitRange, metadata: {name: one}, spec: {limits: [{type: PersistentVolumeClaim, max: {storage: 1Gi}}]}}
  changes:
  - {spec: {limits: [{type: Container, max: {cpu: '2'}, min: {memory: 1Mi}}]}}
  - {spec: {limits: [{type: Pod, max: {cpu: '4'}}]}}
  creates:
  - {spec: {limits: [{type: Container, max: {cpu: '1'}, min: {cpu: '2'}}]}}

- collection: /api/v1/namespaces/$ns/resourcequotas
  object: {apiVersion: v1, kind: ResourceQuota, metadata: {name: one}, spec: {hard: {pods: '5'}}}
  status: {status: {hard: {pods: '5'}}}
  changes:
  - {spec: {hard: {requests.cpu: '2'}}}
  - {spec: {hard: {pods: '6', limits.memory: 1Gi}}}
  creates:
  - {spec: {scopes: [BestEffort]}}
  - {spec: {hard: {pods: '-1'}}}
  updates:
  - {spec: {scopes: [BestEffort]}}

- collection: /api/v1/namespaces
  object: {apiVersion: v1, kind: Namespace, metadata: {name: $ns-one}}
  features: [lingers]
  include: {metadata.yaml: /metadata}
  status: {status: {conditions: [{type: Checked, status: 'True'}]}}
  creates:
  - {metadata: {labels: {pod-security.kubernetes.io/enforce: other}}}
  - {spec: {finalizers: [example.com/one]}}

- collection: /api/v1/nodes
  object: {apiVersion: v1, kind: Node, metadata: {name: $ns}}
  features: [scripted]
  status: {status: {capacity: {example.com/gadget: '1'}}}
  changes:
  - {spec: {unschedulable: true}}

- collection: /api/v1/namespaces/$ns/events
  object: {apiVersion: v1, kind: Event, metadata: {name: one}, involvedObject: {kind: Pod, namespace: $ns, name: web}}
  changes:
  - {message: first, reason: Tested, type: Normal}
  - {count: 2, lastTimestamp: '2020-01-01T00:00:00Z'}
  - {source: {component: tester, host: here}}
  creates:
  - {involvedObject: {namespace: other}}
  - {involvedObject: {name: null}}
  - {eventTime: '2020-01-01T00:00:00.000001Z'}

- collection: /apis/events.k8s.io/v1/namespaces/$ns/events
  object:
    apiVersion: events.k8s.io/v1
    kind: Event
    metadata: {name: one}
    regarding: {kind: Pod, namespace: $ns, name: web}
    eventTime: '2020-01-01T00:00:00.000001Z'
    reportingController: example.com/tester
    reportingInstance: here
    action: Test
    reason: Tested
    type: Normal
    note: first
  changes:
  - {series: {count: 2, lastObservedTime: '2020-01-01T00:00:01.000001Z'}}
  - {series: {count: 3, lastObservedTime: '2020-01-01T00:00:02.000001Z'}}
  creates:
  - {eventTime: null}
  - {action: null}
  - {deprecatedCount: 1}
  - {series: {count: 1, lastObservedTime: '2020-01-01T00:00:01.000001Z'}}
  updates:
  - {note: second}
