# One minimal object of each user-writable kind, because clients often fail on omitted fields. None of these objects runs a container.
apiVersion: v1
kind: ConfigMap
metadata: {name: idle}
---
apiVersion: v1
kind: Secret
metadata: {name: idle}
---
apiVersion: v1
kind: ServiceAccount
metadata: {name: idle}
---
apiVersion: v1
kind: Pod
metadata: {name: idle}
spec: {nodeSelector: {size: none}, containers: [{name: main, image: 'hello:1'}]}
---
apiVersion: v1
kind: Service
metadata: {name: idle}
spec: {ports: [{port: 80}]}
---
apiVersion: v1
kind: Endpoints
metadata: {name: idle}
subsets: [{addresses: [{ip: 192.0.2.1}], ports: [{port: 80}]}]
---
apiVersion: discovery.k8s.io/v1
kind: EndpointSlice
metadata: {name: idle}
addressType: IPv4
endpoints: [{addresses: [192.0.2.1]}]
ports: [{port: 80}]
---
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata: {name: idle}
provisioner: kubernetes.io/no-provisioner
---
apiVersion: v1
kind: PersistentVolume
metadata: {name: idle}
spec: {storageClassName: idle, capacity: {storage: 1Mi}, accessModes: [ReadWriteOnce], nfs: {server: 192.0.2.1, path: /idle}}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: idle}
spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Mi}}}
---
apiVersion: v1
kind: ReplicationController
metadata: {name: idle}
spec:
  template:
    metadata: {labels: {app: controller}}
    spec: {nodeSelector: {size: none}, containers: [{name: main, image: 'hello:1'}]}
---
apiVersion: apps/v1
kind: ReplicaSet
metadata: {name: idle}
spec:
  selector: {matchLabels: {app: set}}
  template:
    metadata: {labels: {app: set}}
    spec: {nodeSelector: {size: none}, containers: [{name: main, image: 'hello:1'}]}
---
apiVersion: apps/v1
kind: ControllerRevision
metadata: {name: idle}
data: {raw: {size: none}}
revision: 1
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: idle}
spec:
  selector: {matchLabels: {app: deployment}}
  template:
    metadata: {labels: {app: deployment}}
    spec: {nodeSelector: {size: none}, containers: [{name: main, image: 'hello:1'}]}
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: idle}
spec:
  selector: {matchLabels: {app: idle}}
  serviceName: idle
  template:
    metadata: {labels: {app: idle}}
    spec: {nodeSelector: {size: none}, containers: [{name: main, image: 'hello:1'}]}
---
apiVersion: apps/v1
kind: DaemonSet
metadata: {name: idle}
spec:
  selector: {matchLabels: {app: daemon}}
  template:
    metadata: {labels: {app: daemon}}
    spec: {nodeSelector: {size: none}, containers: [{name: main, image: 'hello:1'}]}
---
apiVersion: batch/v1
kind: Job
metadata: {name: idle}
spec:
  template:
    spec: {nodeSelector: {size: none}, containers: [{name: main, image: 'hello:1'}], restartPolicy: Never}
---
apiVersion: batch/v1
kind: CronJob
metadata: {name: idle}
spec:
  schedule: 0 0 1 1 *
  jobTemplate:
    spec:
      template:
        spec: {nodeSelector: {size: none}, containers: [{name: main, image: 'hello:1'}], restartPolicy: Never}
---
apiVersion: autoscaling/v2
kind: HorizontalPodAutoscaler
metadata: {name: idle}
spec: {scaleTargetRef: {apiVersion: apps/v1, kind: StatefulSet, name: idle}, maxReplicas: 2}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {name: idle}
spec:
  selector: {matchLabels: {app: idle}}
  minAvailable: 1
---
apiVersion: networking.k8s.io/v1
kind: IngressClass
metadata: {name: idle}
spec: {controller: example.com/idle}
---
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata: {name: idle}
spec: {ingressClassName: idle, defaultBackend: {service: {name: idle, port: {number: 80}}}}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: idle}
spec: {podSelector: {matchLabels: {app: idle}}, ingress: [{ports: [{port: 80}]}]}
---
apiVersion: v1
kind: LimitRange
metadata: {name: idle}
spec: {limits: [{type: PersistentVolumeClaim, max: {storage: 1Gi}}]}
---
apiVersion: v1
kind: ResourceQuota
metadata: {name: idle}
spec: {hard: {pods: '50'}}
---
apiVersion: scheduling.k8s.io/v1
kind: PriorityClass
metadata: {name: idle}
value: 0
---
apiVersion: coordination.k8s.io/v1
kind: Lease
metadata: {name: idle}
spec: {holderIdentity: nobody}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {name: idle}
rules: [{apiGroups: [''], resources: [pods], verbs: [get]}]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: {name: idle}
rules: [{apiGroups: [''], resources: [pods], verbs: [get]}]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {name: idle}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: idle}
subjects: [{kind: User, name: nobody}]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: {name: idle}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: idle}
subjects: [{kind: User, name: nobody}]
---
apiVersion: v1
kind: Namespace
metadata: {name: idle}
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: idlers.example.com}
spec:
  group: example.com
  scope: Cluster
  names: {kind: Idler, plural: idlers}
  versions: [{name: v1, served: true, storage: true, schema: {openAPIV3Schema: {type: object}}}]
---
apiVersion: v1
kind: PodTemplate
metadata: {name: idle}
template: {spec: {containers: [{name: main, image: 'hello:1'}]}}
---
# The Secret does not exist, so the cluster never contacts the directory.
apiVersion: networking.bulkhead.io/v1
kind: AcmeIssuer
metadata: {name: idle}
spec: {directory: 'https://ca.invalid/directory', agreeToTerms: true, externalAccountBinding: {keyID: idle, secretName: missing}}
---
apiVersion: networking.bulkhead.io/v1
kind: AddressPool
metadata: {name: idle}
spec: {addresses: [198.51.100.0/28], autoAssign: false}
---
# The Secret does not exist, so no node uses the directory.
apiVersion: storage.bulkhead.io/v1
kind: BackupRepository
metadata: {name: idle}
spec: {directory: /nonexistent, secretName: missing}
---
apiVersion: storage.bulkhead.io/v1
kind: VolumeBackup
metadata: {name: idle}
spec: {claimName: missing}
---
apiVersion: storage.bulkhead.io/v1
kind: VolumeRestore
metadata: {name: idle}
spec: {claimName: missing}
---
# The claim does not exist, so the move fails without an effect.
apiVersion: storage.bulkhead.io/v1
kind: VolumeMove
metadata: {name: idle}
spec: {claimName: missing}
---
apiVersion: node.k8s.io/v1
kind: RuntimeClass
metadata: {name: idle}
handler: runc
---
apiVersion: certificates.k8s.io/v1
kind: CertificateSigningRequest
metadata: {name: idle}
spec:
  signerName: example.com/idle
  usages: [client auth]
  request: LS0tLS1CRUdJTiBDRVJUSUZJQ0FURSBSRVFVRVNULS0tLS0KTUlHT01FSUNBUUF3RHpFTk1Bc0dBMVVFQXd3RWRHVnpkREFxTUFVR0F5dGxjQU1oQU1HcWovTCtvSHhST2hSbwpLdkUwQVJZcmxjZWxaMjQ0VXRPTC9zY1o2WnZ3b0FBd0JRWURLMlZ3QTBFQUx6RUc0RURMcmt0YzVTeUZQTm9OCkJYemlvZmhleWorQ1VvYmpWZVNscjJLMW01YnJ3Q3dicFI3OWk5WEpEamdIM3U3cmFvTnBKdDh0YVFhWkxQN2oKQ0E9PQotLS0tLUVORCBDRVJUSUZJQ0FURSBSRVFVRVNULS0tLS0K
---
apiVersion: apiregistration.k8s.io/v1
kind: APIService
metadata: {name: v1.idle.example.com}
spec: {group: idle.example.com, version: v1, groupPriorityMinimum: 100, versionPriority: 1}
---
apiVersion: admissionregistration.k8s.io/v1
kind: MutatingWebhookConfiguration
metadata: {name: idle}
webhooks:
- {name: idle.example.com, clientConfig: {service: {namespace: idle, name: idle}}, sideEffects: None, admissionReviewVersions: [v1]}
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingWebhookConfiguration
metadata: {name: idle}
webhooks:
- {name: idle.example.com, clientConfig: {service: {namespace: idle, name: idle}}, sideEffects: None, admissionReviewVersions: [v1]}
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata: {name: idle}
spec:
  matchConstraints: {resourceRules: [{operations: [CREATE], apiGroups: [example.com], apiVersions: [v1], resources: [idlers]}]}
  validations: [{expression: 'true'}]
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata: {name: idle}
spec: {policyName: idle, validationActions: [Audit]}
---
apiVersion: admissionregistration.k8s.io/v1
kind: MutatingAdmissionPolicy
metadata: {name: idle}
spec:
  matchConstraints: {resourceRules: [{operations: [CREATE], apiGroups: [example.com], apiVersions: [v1], resources: [idlers]}]}
  mutations: [{patchType: JSONPatch, jsonPatch: {expression: '[]'}}]
  reinvocationPolicy: Never
---
apiVersion: admissionregistration.k8s.io/v1
kind: MutatingAdmissionPolicyBinding
metadata: {name: idle}
spec: {policyName: idle}
---
apiVersion: storage.k8s.io/v1
kind: CSIDriver
metadata: {name: idle}
spec: {}
---
apiVersion: storage.k8s.io/v1
kind: CSINode
metadata: {name: idle}
spec: {drivers: [{name: idle, nodeID: idle}]}
---
apiVersion: storage.k8s.io/v1
kind: VolumeAttachment
metadata: {name: idle}
spec: {attacher: idle, nodeName: idle, source: {persistentVolumeName: absent}}
---
apiVersion: storage.k8s.io/v1
kind: CSIStorageCapacity
metadata: {name: idle}
storageClassName: idle
---
apiVersion: storage.k8s.io/v1
kind: VolumeAttributesClass
metadata: {name: idle}
driverName: idle
parameters: {iops: '500'}
---
apiVersion: resource.k8s.io/v1
kind: DeviceClass
metadata: {name: idle}
spec: {selectors: [{cel: {expression: 'false'}}], config: [{opaque: {driver: example.com, parameters: {shared: true}}}]}
---
apiVersion: resource.k8s.io/v1
kind: ResourceClaim
metadata: {name: idle}
spec: {devices: {requests: [{name: gpu, exactly: {deviceClassName: idle}}]}}
---
apiVersion: resource.k8s.io/v1
kind: ResourceClaimTemplate
metadata: {name: idle}
spec: {spec: {devices: {requests: [{name: gpu, exactly: {deviceClassName: idle}}]}}}
---
apiVersion: resource.k8s.io/v1
kind: ResourceSlice
metadata: {name: idle}
spec:
  driver: example.com
  allNodes: true
  pool: {name: idle, resourceSliceCount: 1}
  devices: [{name: gpu, attributes: {index: {int: 0}}, capacity: {memory: {value: 1Gi}}}]
---
apiVersion: flowcontrol.apiserver.k8s.io/v1
kind: FlowSchema
metadata: {name: idle}
spec: {priorityLevelConfiguration: {name: idle}}
---
apiVersion: flowcontrol.apiserver.k8s.io/v1
kind: PriorityLevelConfiguration
metadata: {name: idle}
spec: {type: Limited, limited: {limitResponse: {type: Reject}}}
---
apiVersion: networking.k8s.io/v1
kind: ServiceCIDR
metadata: {name: idle}
spec: {cidrs: [192.0.2.0/24]}
---
apiVersion: networking.k8s.io/v1
kind: IPAddress
metadata: {name: 192.0.2.7}
spec: {parentRef: {resource: services, namespace: default, name: idle}}
