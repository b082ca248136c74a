# The requests of the sidecars of a CSI driver (github.com/kubernetes-csi), and the CSI fields of volumes, claims and pods.
- name: csi attacher
  steps:
  - send: POST /apis/storage.k8s.io/v1/volumeattachments
    body: {metadata: {name: $ns}, spec: {attacher: csi.example.com, nodeName: node-1, source: {persistentVolumeName: absent}}, status: {attached: false}}
  - send: &attachment MERGE /apis/storage.k8s.io/v1/volumeattachments/$ns?fieldManager=attacher
    body: {metadata: {finalizers: [external-attacher/csi-example-com], annotations: {csi.alpha.kubernetes.io/node-id: a}}}
  - send: &status MERGE /apis/storage.k8s.io/v1/volumeattachments/$ns/status?fieldManager=attacher
    body: {status: {attachError: {time: '2020-01-01T00:00:00Z', message: no slot}}}
  - {send: *status, body: {status: {attached: true, attachError: null, attachmentMetadata: {device: /dev/a}}}}
  - {send: *status, body: {metadata: {finalizers: null, labels: {a: b}}}}
  - {send: DELETE /apis/storage.k8s.io/v1/volumeattachments/$ns}
  - {send: *status, body: {status: {detachError: {time: '2020-01-01T00:00:00Z', message: busy}}}}
  - {send: 'EDIT /apis/storage.k8s.io/v1/volumeattachments/$ns/status?fieldManager=attacher', body: {status: {attached: false}}}
  - {send: *attachment, body: {metadata: {finalizers: null}}}
  - {send: *status, body: {status: {attached: false, detachError: null}}}

- name: csi volumes
  steps:
  - send: &tryVolume POST /api/v1/persistentvolumes?dryRun=All
    body: &volume
      metadata:
        name: $ns
        annotations: {pv.kubernetes.io/provisioned-by: csi.example.com, volume.kubernetes.io/provisioner-deletion-secret-name: ''}
      spec:
        storageClassName: $ns
        capacity: {storage: 1Mi}
        accessModes: [ReadWriteOnce]
        persistentVolumeReclaimPolicy: Delete
        mountOptions: ['uid=1,gid=1']
        csi: {driver: csi.example.com, volumeHandle: 'a#b/c', volumeAttributes: {a: b}, nodeStageSecretRef: {name: a, namespace: b}}
  - {send: *tryVolume, body: *volume, with: {spec: {volumeMode: Block, volumeAttributesClassName: gold, csi: {readOnly: true, fsType: xfs}}}}
  - {send: *tryVolume, body: *volume, with: {spec: {volumeMode: Tape}}}
  - {send: *tryVolume, body: *volume, with: {spec: {volumeAttributesClassName: ''}}}
  - {send: *tryVolume, body: *volume, with: {spec: {volumeAttributesClassName: gold, mountOptions: null, csi: null, hostPath: {path: /a}}}}
  - {send: *tryVolume, body: *volume, with: {spec: {accessModes: [ReadWriteOnce, ReadWriteOncePod]}}}
  - {send: *tryVolume, body: *volume, with: {spec: {csi: {driver: ../a}}}}
  - {send: *tryVolume, body: *volume, with: {spec: {csi: {volumeHandle: null}}}}
  - {send: *tryVolume, body: *volume, with: {spec: {csi: {nodePublishSecretRef: {name: a}}}}}
  - {send: POST /api/v1/persistentvolumes, body: *volume}
  - send: &patchVolume STRATEGIC /api/v1/persistentvolumes/$ns?fieldManager=resizer
    body: {metadata: {annotations: {volume.alpha.kubernetes.io/pre-resize-capacity: 1Mi}}, spec: {capacity: {storage: 2Mi}}}
  - {send: *patchVolume, body: {spec: {volumeAttributesClassName: gold}}}
  - {send: *patchVolume, body: {spec: {volumeAttributesClassName: null}}}
  - {send: *patchVolume, body: {spec: {csi: {controllerExpandSecretRef: {name: a, namespace: b}}}}}
  - {send: *patchVolume, body: {spec: {csi: {controllerExpandSecretRef: {name: other, namespace: b}}}}}
  - {send: *patchVolume, body: {spec: {volumeMode: Block}}}
  - {send: GET /api/v1/persistentvolumes/$ns, headers: &table {accept: 'application/json;as=Table;v=v1;g=meta.k8s.io'}}

- name: csi claims
  steps:
  - send: &tryClaim POST /api/v1/namespaces/$ns/persistentvolumeclaims?dryRun=All
    body: &claim {metadata: {name: a}, spec: {storageClassName: $ns, accessModes: [ReadWriteOncePod], resources: {requests: {storage: 1Mi}}}}
    with: {spec: {dataSource: &snapshot {apiGroup: snapshot.storage.k8s.io, kind: VolumeSnapshot, name: a}}}
  - {send: *tryClaim, body: *claim, with: {spec: {dataSourceRef: &clone {kind: PersistentVolumeClaim, name: b}}}}
  - {send: *tryClaim, body: *claim, with: {spec: {dataSource: *snapshot, dataSourceRef: *clone}}}
  - {send: *tryClaim, body: *claim, with: {spec: {dataSourceRef: {kind: Secret, name: a}}}}
  - {send: *tryClaim, body: *claim, with: {spec: {dataSource: {kind: VolumeSnapshot, name: a}}}}
  - {send: *tryClaim, body: *claim, with: {spec: {volumeAttributesClassName: A_B}}}
  - send: POST /api/v1/namespaces/$ns/persistentvolumeclaims
    body: *claim
    with: {spec: {volumeMode: Block, volumeAttributesClassName: gold, dataSource: *clone, dataSourceRef: *clone}}
  - {send: GET /api/v1/namespaces/$ns/persistentvolumeclaims/a, headers: *table}
  - {send: MERGE /api/v1/namespaces/$ns/persistentvolumeclaims/a, body: {spec: {dataSource: null, dataSourceRef: null}}}
  - {send: MERGE /api/v1/namespaces/$ns/persistentvolumeclaims/a, body: {spec: {volumeMode: Filesystem}}}
  - send: &claimStatus STRATEGIC /api/v1/namespaces/$ns/persistentvolumeclaims/a/status?fieldManager=resizer
    body:
      status:
        allocatedResources: {storage: 2Mi}
        allocatedResourceStatuses: {storage: ControllerResizeInProgress}
        conditions: [{type: Resizing, status: 'True', lastProbeTime: null, lastTransitionTime: '2020-01-01T00:00:00Z'}]
  - {send: *claimStatus, body: {status: {allocatedResourceStatuses: {storage: Other}}}}
  - {send: *claimStatus, body: {status: {allocatedResources: {storage: '-1'}}}}
  - send: *claimStatus
    body: {metadata: {annotations: {volume.kubernetes.io/node-expansion-not-required: 'true'}}, status: {allocatedResourceStatuses: null, conditions: null}}
  - {send: *claimStatus, body: {status: {modifyVolumeStatus: {targetVolumeAttributesClassName: gold, status: InProgress}}}}
  - {send: *claimStatus, body: {status: {modifyVolumeStatus: null, currentVolumeAttributesClassName: gold}}}

- name: csi pod volumes
  steps:
  - send: &tryPod POST /api/v1/namespaces/$ns/podtemplates?dryRun=All
    body: &pod
      metadata: {name: a}
      template:
        spec:
          containers: [{name: a, image: a, volumeDevices: [{name: disk, devicePath: /dev/a}], volumeMounts: [{name: inline, mountPath: /a}]}]
          volumes:
          - {name: disk, persistentVolumeClaim: {claimName: a}}
          - {name: inline, csi: {driver: csi.example.com, readOnly: false, fsType: ext4, volumeAttributes: {a: b}, nodePublishSecretRef: {name: a}}}
          - name: copy
            ephemeral: {volumeClaimTemplate: {spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Mi}}, dataSource: *snapshot}}}
  - {send: *tryPod, body: *pod, with: {template: {spec: {containers: [{name: b, image: a, volumeDevices: [{name: inline, devicePath: /dev/a}]}]}}}}
  - {send: *tryPod, body: *pod, with: {template: {spec: {containers: [{name: b, image: a, volumeDevices: [{name: absent, devicePath: /dev/a}]}]}}}}
  - {send: *tryPod, body: *pod, with: {template: {spec: {containers: [{name: b, image: a, volumeDevices: [{name: disk, devicePath: /dev/../a}]}]}}}}
