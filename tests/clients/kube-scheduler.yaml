# The account of a second kube-scheduler, and the objects that its pods use.
apiVersion: v1
kind: ServiceAccount
metadata: {name: scheduler}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: {name: second-kube-scheduler}
roleRef: {kind: ClusterRole, name: 'system:kube-scheduler'}
subjects: [{kind: ServiceAccount, name: scheduler, namespace: default}]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: {name: second-volume-scheduler}
roleRef: {kind: ClusterRole, name: 'system:volume-scheduler'}
subjects: [{kind: ServiceAccount, name: scheduler, namespace: default}]
---
apiVersion: scheduling.k8s.io/v1
kind: PriorityClass
metadata: {name: important}
value: 100
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: home}
spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 16Mi}}}
---
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata: {name: static}
provisioner: kubernetes.io/no-provisioner
volumeBindingMode: WaitForFirstConsumer
---
apiVersion: v1
kind: PersistentVolume
metadata: {name: static}
spec:
  storageClassName: static
  accessModes: [ReadWriteOnce]
  capacity: {storage: 16Mi}
  local: {path: /DIRECTORY}
  nodeAffinity: {required: {nodeSelectorTerms: [{matchExpressions: [{key: kubernetes.io/hostname, operator: In, values: [node-2]}]}]}}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: static}
spec: {storageClassName: static, accessModes: [ReadWriteOnce], resources: {requests: {storage: 16Mi}}}
---
apiVersion: resource.k8s.io/v1
kind: DeviceClass
metadata: {name: gpu}
spec:
  selectors: [{cel: {expression: 'device.attributes["example.com"].index == 0'}}]
  config: [{opaque: {driver: example.com, parameters: {shared: true}}}]
---
apiVersion: resource.k8s.io/v1
kind: ResourceSlice
metadata: {name: gpu}
spec:
  driver: example.com
  allNodes: true
  pool: {name: gpus, resourceSliceCount: 1}
  devices: [{name: gpu, attributes: {index: {int: 0}}, capacity: {memory: {value: 1Gi}}}]
---
apiVersion: resource.k8s.io/v1
kind: ResourceClaim
metadata: {name: gpu}
spec: {devices: {requests: [{name: gpu, exactly: {deviceClassName: gpu}}]}}
