- collection: /apis/apps/v1/namespaces/$ns/deployments
  object:
    apiVersion: apps/v1
    kind: Deployment
    metadata: {name: one}
    spec: &workload
      replicas: 0
      selector: &selector {matchLabels: {app: one}}
      template: &template {metadata: {labels: {app: one}}, spec: {containers: [{name: main, image: 'hello:1'}]}}
  features: [scale]
  include: {labels.yaml: /metadata, pod-spec.yaml: /spec/template/spec, pod-fields.yaml: /spec/template/spec}
  status: &status {status: {conditions: [{type: Checked, status: 'True'}]}}
  changes:
  - {spec: {minReadySeconds: 5}}
  - {spec: {replicas: 1}}
  - {spec: {replicas: 2}}
  - {spec: {paused: true}}
  - {spec: {revisionHistoryLimit: 0}}
  - {spec: {strategy: {type: Recreate}}}
  - {spec: {strategy: {rollingUpdate: {maxSurge: 1, maxUnavailable: 0}}}}
  - {spec: {template: {metadata: {annotations: {restarted: now}}}}}
  creates:
  - {spec: {replicas: null}}
  - {spec: {replicas: -1}}
  - {spec: {selector: null}}
  - {spec: {selector: {matchLabels: {app: other}}}}
  - {spec: {strategy: {type: Other}}}
  - {spec: {strategy: {rollingUpdate: {maxSurge: 0, maxUnavailable: 0}}}}
  - {spec: {template: {metadata: {name: named, creationTimestamp: null}}}}
  - {status: {replicas: 7}}
  updates:
  - {spec: {selector: {matchLabels: {more: one}}, template: {metadata: {labels: {more: one}}}}}
  - {spec: {strategy: {$retainKeys: [type], type: Recreate}}}
  - {spec: {template: {spec: {$setElementOrder/containers: [{name: side}, {name: main}], containers: [{name: side, image: a}]}}}}
  - {spec: {template: {spec: {containers: [{name: main, $patch: delete}, {name: side, image: a}]}}}}
  - {spec: {template: {spec: {containers: [{image: a}]}}}}

- collection: /apis/apps/v1/namespaces/$ns/replicasets
  object: {apiVersion: apps/v1, kind: ReplicaSet, metadata: {name: one}, spec: *workload}
  features: [scale]
  status: *status
  changes:
  - {spec: {minReadySeconds: 5}}
  - {spec: {replicas: 1}}
  - {spec: {template: {spec: {containers: [{name: main, image: 'hello:2'}]}}}}

- collection: /apis/apps/v1/namespaces/$ns/statefulsets
  object: {apiVersion: apps/v1, kind: StatefulSet, metadata: {name: one}, spec: *workload}
  features: [scale]
  include: {pod-spec.yaml: /spec/template/spec}
  status: *status
  changes:
  - {spec: {minReadySeconds: 5}}
  - {spec: {updateStrategy: {rollingUpdate: {partition: 0}}}}
  - {spec: {updateStrategy: {type: RollingUpdate}}}
  - {spec: {updateStrategy: {type: OnDelete}}}
  - {spec: {persistentVolumeClaimRetentionPolicy: {whenDeleted: Delete}}}
  - {spec: {ordinals: {start: 1}}}
  creates:
  - {spec: {serviceName: one, podManagementPolicy: Parallel}}
  - {spec: {volumeClaimTemplates: [{metadata: {name: data}, spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Mi}}}}]}}
  updates:
  - {spec: {serviceName: other}}

- collection: /apis/apps/v1/namespaces/$ns/daemonsets
  object: {apiVersion: apps/v1, kind: DaemonSet, metadata: {name: one}, spec: {selector: *selector, template: *template}}
  include: {labels.yaml: /metadata}
  status: *status
  changes:
  - {spec: {minReadySeconds: 5}}
  - {spec: {updateStrategy: {type: OnDelete}}}
  - {spec: {updateStrategy: {rollingUpdate: {maxSurge: 1, maxUnavailable: 0}}}}
  - {spec: {template: {spec: {containers: [{name: main, image: 'hello:2'}]}}}}

- collection: /apis/apps/v1/namespaces/$ns/controllerrevisions
  object: {apiVersion: apps/v1, kind: ControllerRevision, metadata: {name: one}, revision: 1, data: {any: {value: 1}}}
  changes:
  - {revision: 2}
  updates:
  - {data: {any: {value: 2}}}

- collection: /apis/batch/v1/namespaces/$ns/jobs
  object:
    apiVersion: batch/v1
    kind: Job
    metadata: {name: one, labels: {app: one}}
    spec: &job {suspend: true, template: {spec: {restartPolicy: Never, containers: [{name: main, image: 'hello:1'}]}}}
  features: [needsVersion, lingers]
  include: {metadata.yaml: /metadata}
  status: *status
  changes:
  - {spec: {parallelism: 2}}
  - {spec: {backoffLimit: 0}}
  - {spec: {activeDeadlineSeconds: 3600}}
  - {spec: {ttlSecondsAfterFinished: 0}}
  creates:
  - {spec: {suspend: null}}
  - {metadata: {labels: null}}
  - {spec: {completions: 3, completionMode: Indexed, backoffLimitPerIndex: 1}}
  - {spec: {podFailurePolicy: {rules: [{action: Ignore, onPodConditions: [{type: DisruptionTarget}]}]}}}
  - {spec: {manualSelector: true, selector: *selector, template: {metadata: {labels: {app: one}}}}}
  - {spec: {managedBy: example.com/other}}
  - {spec: {managedBy: kubernetes.io/job-controller}}
  - {spec: {managedBy: other}}
  - {spec: {template: {spec: {restartPolicy: null}}}}
  - {spec: {completionMode: Indexed, parallelism: 2}}
  updates:
  - {spec: {completions: 5}}
  - {spec: {managedBy: example.com/other}}
  - {spec: {template: {spec: {containers: [{name: main, image: 'hello:2'}]}}}}

- collection: /apis/batch/v1/namespaces/$ns/cronjobs
  object: {apiVersion: batch/v1, kind: CronJob, metadata: {name: one}, spec: {schedule: 0 0 29 2 *, jobTemplate: {spec: *job}}}
  include: {metadata.yaml: /metadata}
  status: {status: {lastScheduleTime: '2020-02-29T00:00:00Z'}}
  changes:
  - {spec: {suspend: true}}
  - {spec: {concurrencyPolicy: Forbid, startingDeadlineSeconds: 10}}
  - {spec: {successfulJobsHistoryLimit: 0}}
  - {spec: {timeZone: Etc/UTC}}
  - {spec: {jobTemplate: {spec: {backoffLimit: 0}}}}
  - {spec: {jobTemplate: {spec: {template: {spec: {containers: [{name: main, resources: {limits: {cpu: '1'}}}]}}}}}}
  creates:
  - {spec: {schedule: sometimes}}
  - {spec: {concurrencyPolicy: Other}}

- collection: /apis/autoscaling/v2/namespaces/$ns/horizontalpodautoscalers
  object:
    apiVersion: autoscaling/v2
    kind: HorizontalPodAutoscaler
    metadata: {name: one}
    spec: &autoscaler {scaleTargetRef: {apiVersion: apps/v1, kind: Deployment, name: one}, maxReplicas: 3}
  status: {status: {desiredReplicas: 2}}
  changes:
  - {spec: {minReplicas: 2}}
  - {spec: {metrics: [{type: Resource, resource: {name: memory, target: {type: AverageValue, averageValue: 1Gi}}}]}}
  - {spec: {behavior: {scaleDown: {stabilizationWindowSeconds: 0}}}}
  creates:
  - {spec: {minReplicas: 4}}
  - {spec: {metrics: [{type: External, external: {metric: {name: queue}, target: {type: Value, value: '1'}}}]}}

- collection: /apis/autoscaling/v1/namespaces/$ns/horizontalpodautoscalers
  object: {apiVersion: autoscaling/v1, kind: HorizontalPodAutoscaler, metadata: {name: one}, spec: *autoscaler}
  features: [scripted]
  changes:
  - {spec: {targetCPUUtilizationPercentage: 50}}

- collection: /apis/policy/v1/namespaces/$ns/poddisruptionbudgets
  object: {apiVersion: policy/v1, kind: PodDisruptionBudget, metadata: {name: one}, spec: {selector: *selector, minAvailable: 1}}
  features: [needsVersion]
  status: {status: {conditions: [{type: Checked, status: 'True', reason: Test, message: '', lastTransitionTime: '2020-01-01T00:00:00Z'}]}}
  changes:
  - {spec: {minAvailable: 50%}}
  - {spec: {unhealthyPodEvictionPolicy: AlwaysAllow}}
  - {spec: {selector: {matchLabels: {tier: front}}}}
  creates:
  - {spec: {maxUnavailable: 1}}
  - {spec: {minAvailable: null, maxUnavailable: 0, selector: null}}
