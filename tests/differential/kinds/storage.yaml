- collection: /apis/storage.k8s.io/v1/csidrivers
  object: {apiVersion: storage.k8s.io/v1, kind: CSIDriver, metadata: {name: $ns}, spec: {volumeLifecycleModes: [Persistent, Ephemeral]}}
  features: [needsVersion]
  changes:
  - {spec: {podInfoOnMount: true, fsGroupPolicy: File}}
  - {spec: {storageCapacity: true}}
  - {spec: {tokenRequests: [{audience: vault, expirationSeconds: 600}, {audience: ''}], requiresRepublish: true}}
  creates:
  - {spec: {attachRequired: false, seLinuxMount: true}}
  - {spec: {fsGroupPolicy: Sometimes}}
  - {spec: {volumeLifecycleModes: [Other]}}
  - {spec: {tokenRequests: [{audience: a}, {audience: a}]}}
  - {spec: {tokenRequests: [{audience: a, expirationSeconds: 599}]}}
  updates:
  - {spec: {attachRequired: false}}
  - {spec: {volumeLifecycleModes: [Ephemeral]}}

- collection: /apis/storage.k8s.io/v1/csinodes
  object: {apiVersion: storage.k8s.io/v1, kind: CSINode, metadata: {name: $ns}, spec: {drivers: [{name: a.example.com, nodeID: a, topologyKeys: [zone]}]}}
  features: [needsVersion]
  changes:
  - {spec: {drivers: [{name: b.example.com, nodeID: b, allocatable: {count: 0}}]}}
  - {spec: {drivers: [{name: c.example.com, nodeID: c, topologyKeys: [example.com/rack]}]}}
  creates:
  - {spec: {drivers: null}}
  - {spec: {drivers: [{name: b.example.com}]}}
  - {spec: {drivers: [{name: a/b, nodeID: a}]}}
  - {spec: {drivers: [{name: b, nodeID: a, allocatable: {count: -1}}]}}
  - {spec: {drivers: [{name: b, nodeID: a, topologyKeys: [a, a]}]}}
  updates:
  - {spec: {drivers: [{name: a.example.com, nodeID: other}]}}

- collection: /apis/storage.k8s.io/v1/volumeattachments
  object:
    apiVersion: storage.k8s.io/v1
    kind: VolumeAttachment
    metadata: {name: $ns}
    spec: {attacher: csi.example.com, nodeName: node-1, source: {persistentVolumeName: absent}}
  features: [needsVersion]
  include: {metadata.yaml: /metadata}
  status: {status: {attached: true, attachmentMetadata: {device: /dev/a}}}
  creates:
  # Kubernetes' conformance tests send a uid and a status.
  - {metadata: {uid: chosen}, status: {attached: true}}
  - {spec: {attacher: a/b}}
  - {spec: {source: {persistentVolumeName: null}}}
  - {spec: {source: {inlineVolumeSpec: &inline {accessModes: [ReadWriteOnce], csi: {driver: a, volumeHandle: a}}}}}
  - {spec: {source: {persistentVolumeName: null, inlineVolumeSpec: *inline}}}
  updates:
  - {spec: {nodeName: other}}
  - {status: {attached: true}}

- collection: /apis/storage.k8s.io/v1/namespaces/$ns/csistoragecapacities
  object: {apiVersion: storage.k8s.io/v1, kind: CSIStorageCapacity, metadata: {name: one}, storageClassName: fast}
  features: [needsVersion]
  changes:
  - {capacity: 1Gi}
  - {capacity: '0', maximumVolumeSize: 1Mi}
  creates:
  - {nodeTopology: {}}
  - {nodeTopology: {matchLabels: {zone: a}}, capacity: 1024Mi}
  - {capacity: '-1'}
  # The external-provisioner detects this API by the error for an invalid object.
  - {metadata: {name: '#%123-invalid-name'}, storageClassName: ''}
  updates:
  - {storageClassName: other}
  - {nodeTopology: {}}

- collection: /apis/storage.k8s.io/v1/volumeattributesclasses
  object: {apiVersion: storage.k8s.io/v1, kind: VolumeAttributesClass, metadata: {name: $ns}, driverName: csi.example.com, parameters: {iops: '500'}}
  features: [lingers]
  include: {metadata.yaml: /metadata}
  creates:
  - {parameters: null}
  - {driverName: a b}
  updates:
  - {driverName: other}
  - {parameters: {iops: '600'}}
