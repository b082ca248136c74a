# The accepted differences. `manual` quotes docs/reference/kubernetes*.md. Each case is a set of regular expressions; see `rules.rs`.

# Resources and discovery
- manual: These resources do not exist
  cases:
  - {path: '\.(groups|items)\[(flowcontrol\.apiserver|resource)\.k8s\.io\]$', bulkhead: '^absent$'}
  - path: '\.resources\[(bindings|componentstatuses|csi\w+|ipaddresses|servicecidrs|volumeattachments|volumeattributesclasses)(/status)?\]$'
    bulkhead: '^absent$'
- manual: The `proxy` subresource of nodes
  cases:
  - {path: '\.resources\[nodes(/proxy|\]\.subresources\[proxy)\]$', bulkhead: '^absent$'}
- manual: '`metrics.k8s.io` is built in, and MutatingAdmissionPolicy and its binding are also served as `v1`'
  cases:
  - {path: '\[(metrics\.k8s\.io|mutatingadmissionpolic\w+)\]$', kubernetes: '^absent$'}
- manual: A Node cannot be created through the API
  cases:
  - {path: '\.resources\[nodes\]\.verbs$', apart_from: '"create",'}
  - {path: '^\.code$', request: '(POST|PUT) /api/v1/nodes', bulkhead: '^4.*joins', stops: true}
- manual: Namespaces can be deleted as a collection
  cases:
  - {path: '\.resources\[namespaces\]\.verbs$', apart_from: '"deletecollection",'}

# Unsupported features
- manual: CSI drivers
  cases:
  - {path: '^\.code$', bulkhead: '^422 .*\.csi: .*not supported'}
- manual: IPv6 or dual-stack pods and Services
  cases:
  - {path: '^\.causes$', request: IPv6}
- manual: Bulkhead rejects these fields with an error that names the field
  cases:
  - {path: '^\.code$', bulkhead: '^422 .*spec\.(managedBy|parameters|metrics\[0\]\.external): .*not supported'}
- manual: So is an unknown field, even with `fieldValidation=Warn` or `Ignore`
  cases:
  - {path: '^\.code$', bulkhead: '^400 .*unknown field "surplus"', kubernetes: '^201'}

# Requests that only one of the servers accepts
- manual: A PUT without a `resourceVersion`, for every kind
  cases:
  - {path: '^\.code$', bulkhead: '^200', kubernetes: 'must be specified for an update'}
- manual: A PUT of a Job or a pod may also omit the fields that the server has filled in
  cases:
  - {path: '^\.code$', request: 'PUT \S*/(jobs|pods)/', bulkhead: '^200', kubernetes: 'spec\.selector: Required|pod updates may not'}
- manual: An RBAC rule for `create` or `patch` in either API group of Events applies to both groups
  cases:
  - {path: '^\.code$', bulkhead: '^201', kubernetes: '^403 .*cannot create resource "events"'}
- manual: An apply without `apiVersion` and `kind`
  cases:
  - {path: '^\.code$', bulkhead: '^200', kubernetes: '^400 invalid object type'}
- manual: In `v1beta1` of the mutating policies, an apply of an atomic struct that differs from another manager's value only in its defaults
  cases:
  - {path: '^\.code$', request: /v1beta1/, bulkhead: '^200', kubernetes: '^409 Apply failed with 1 conflict.*: \.spec\.match(Resources|Constraints)$'}
- manual: A change of the spec of a PersistentVolumeClaim that is not bound yet
  cases:
  - {path: '^\.code$', bulkhead: '^200', kubernetes: '^422 PersistentVolumeClaim .*spec is immutable'}
- manual: A change of a StatefulSet to `OnDelete` that leaves the default `rollingUpdate` in place
  cases:
  - {path: '^\.code$', bulkhead: '^200', kubernetes: '^422 StatefulSet.*invalid: spec\.updateStrategy\.rollingUpdate: Invalid value: \{"Partition":0'}
- manual: A PUT that would create the object, except for an Event
  cases:
  - {path: '^\.code$', request: '"PUT ', except: /events/, bulkhead: '^404', kubernetes: '^201'}
- manual: A list with `resourceVersionMatch=Exact` and an earlier `resourceVersion`
  cases:
  - {path: '^\.code$', request: Exact, bulkhead: '^410', kubernetes: '^200'}
- manual: An Event or a PodDisruptionBudget whose name is not a DNS subdomain, and a LimitRange without a name or without limits
  cases:
  - {path: '^\.code$', bulkhead: '^422 (Event|PodDisruptionBudget|LimitRange)\S* \S+ is invalid: (metadata\.name|spec\.limits: Required)', kubernetes: '^20'}
- manual: A PodDisruptionBudget with neither `minAvailable` nor `maxUnavailable`, a `namespace` in the User or Group subject of a binding, and an EndpointSlice of the type `FQDN`
  cases:
  - {path: '^\.code$', bulkhead: '^422 .*(must set minAvailable|is not namespaced|FQDN)|^422 PodDisruptionBudget.*spec: Required', kubernetes: '^20'}
- manual: A watch of Endpoints or EndpointSlices from a `resourceVersion` before the latest update or deletion of a Service
  cases:
  - {path: '^\.events\[', request: '/endpoints\?.*metadata\.name=a"'}
- manual: A dry run with a `nodePort` outside the range
  cases:
  - {path: '^\.code$', request: dryRun, bulkhead: '^422 .*nodePort: Invalid value: 80', kubernetes: '^201'}

# Errors
- manual: The text after these phrases, and the message of any other error, is Bulkhead's own
  cases:
  - {path: '^\.causes\[.*\]\.message$', kubernetes: '^"(Invalid|Required|Unsupported|Duplicate|Forbidden|Not found|Too)'}
  - {path: '^\.body\.message$', both: ' is invalid: ', apart_from: ' is invalid: .*'}
  - {path: '^\.body\.message$', both: ' is forbidden: ', kubernetes: ' is forbidden: [^Uu]', apart_from: ' is forbidden: .*'}
  - path: '^\.body\.message$'
    kubernetes: '(?i)^"(the (name|namespace) of the|the object provided|the body of|the server (rejected|does not allow)|only the following|invalid|unable to parse|strconv|error decoding|token is|\d+: )|cannot be handled as|field (label|selector)|precondition|failed to create typed patch'
- manual: A cause can name another field than in Kubernetes, such as a missing `spec` in place of its required fields
  cases:
  - {path: '^\.causes\.inner$'}
  - {path: '^\.causes$', bulkhead: '^\[\{"reason":"FieldValueRequired","message":"Required value","field"'}
  - {path: '^\.causes\[spec\]\.reason$', bulkhead: '"message":"Required value"'}
  - {path: '^\.causes$', bulkhead: '"field":"[^"]*(containers\[0\]\.name|\.value|clusterIP|binaryData\[a\]|\.type)"'}
  - {path: '^\.causes$', kubernetes: 'spec\.persistentvolumesource'}
- manual: one mistake can have more or fewer causes
  cases:
  - {path: '^\.causes\.further$'}
  - {path: '^\.causes\[metadata\.name\]\.reason$', request: /widgets}
- manual: For uncommon mistakes, such as the removal of an immutable field, the type of a cause can differ too
  cases:
  - {path: '^\.causes(\[.*\]\.reason)?$', request: 'fieldManager=(alpha|beta|gamma)', both: FieldValue}
- manual: The message of a failed apply can list the conflicting fields in another order
  cases:
  - {path: '^\.body\.message$', both: '^"Apply failed with \d+ conflicts', apart_from: '\\n- \.(\\"|[^\\])*'}
- manual: An error about a query parameter, a patch, a review or the `scale` subresource has no causes
  cases:
  - {path: '^\.causes$|^\.body\.(message|details)', request: '/scale|subjectaccessreviews"', except: 'impersonate', kubernetes: 'is invalid|FieldValue|autoscaling|Scale|\{'}
  - {path: '^\.causes$', bulkhead: '^\[\]$', kubernetes: '"field":"(force|resourceVersionMatch|propagationPolicy|fieldManager)"'}
  - {path: '^\.body\.(message|details)$', kubernetes: 'Options'}
  - {path: '^\.body\.details$', bulkhead: '^absent$', kubernetes: '^\{\}$'}
- manual: those of a failed precondition or a denied creation, name the requested object
  cases:
  - {path: '^\.body\.details\.kind$', request: preconditions}
  - {path: '^\.body\.(message|details\.name)$', request: '"POST .*impersonate', apart_from: '^absent$|^"a"$| \\"a\\"'}
- manual: An unknown API group returns a `Status` instead of plain text
  cases:
  - {path: '^\.body$', kubernetes: 404 page not found}
- manual: an invalid `dryRun` or `fieldValidation`, or a negative user ID | 400 | 422
  cases:
  - {path: '^\.code$', bulkhead: '^400 (dryRun|fieldValidation|.*runAsUser)', kubernetes: '^422'}
- manual: a malformed JSON patch or strategic merge patch | 422 | 400 or 500
  cases:
  - {path: '^\.code$', bulkhead: '^422', kubernetes: '^400 error decoding patch|^500 .*(declared merge key|unable to find api field)'}
- manual: a patch that changes `metadata.uid` | 409 | 422
  cases:
  - {path: '^\.code$', bulkhead: '^409', kubernetes: '^422 .*metadata\.uid'}
- manual: a new finalizer on a terminating object | 403 | 422
  cases:
  - {path: '^\.code$', bulkhead: '^403', kubernetes: '^422 .*no new finalizers'}

# Tables
- manual: Table columns have no description
  cases:
  - {path: '\.columnDefinitions\[.*\]\.description$', bulkhead: '^""$'}
- manual: '`-o wide` has additional columns'
  cases:
  - {path: '\.columnDefinitions\[[^\]]*\]$', bulkhead: '"priority":1', kubernetes: '^absent$'}
  - {path: '\.cells\.(Age|Node|Reason|Renewed)$', kubernetes: '^absent$'}

- manual: tables always have the version `meta.k8s.io/v1`
  cases:
  - {path: '\.apiVersion$', kubernetes: '^"meta\.k8s\.io/v1beta1"$'}
- manual: The address of an Ingress that no controller serves is `<nobody>`
  cases:
  - {path: '\.cells\.Address$', bulkhead: '<nobody>'}

# Objects
- manual: The items of a list have `kind` and `apiVersion`
  cases:
  - {path: '\.items\[[^\]]*\]\.(kind|apiVersion)$', kubernetes: '^absent$'}
- manual: The cluster's own controllers record no `managedFields`
  cases:
  - {path: '\.managedFields\.\(kube-apiserver,Update,status,', bulkhead: '^absent$'}
- manual: Deleting a Job or a ReplicationController without a `propagationPolicy` deletes its pods
  cases:
  # Kubernetes returns the object with the finalizer `orphan`, and Bulkhead a `Status`.
  - {path: '^\.body\.', request: 'DELETE \S*/(jobs|replicationcontrollers)/', except: preconditions}
- manual: PersistentVolumeClaims, PersistentVolumes and CRDs have no protection finalizer
  cases:
  - {path: '\.metadata\.finalizers$', bulkhead: '^absent$', kubernetes: '^\["(kubernetes\.io/pvc?-protection|customresourcecleanup[^"]*)"\]$'}
- manual: Pods get no default tolerations
  cases:
  - {path: '\.spec\.tolerations(\[\d\])?$', bulkhead: '^absent$', kubernetes: '^\[?\{"key":"node\.kubernetes\.io/(not-ready|unreachable)"'}
- manual: Pods of the `default` ServiceAccount get no token
  cases:
  - {path: '\.(volumes|volumeMounts)$', request: '"automountServiceAccountToken":null', bulkhead: '^absent$', kubernetes: kube-api-access}
- manual: does not show the token's `kube-api-access` volume
  cases:
  - {path: '\.(volumes|volumeMounts)$', request: /pods, bulkhead: '^absent$', kubernetes: '^\[\{"name":"kube-api-access', diverges: true}
- manual: A DaemonSet has no annotation `deprecated.daemonset.template.generation`, and a Job's table has no `Selector`
  cases:
  - {path: 'deprecated\.daemonset\.template\.generation$', bulkhead: '^absent$'}
  - {path: '(annotations|f:metadata)$', bulkhead: '^absent$', kubernetes: '^(\{"f:annotations":)?\{("\.":\{\},)?"(f:)?deprecated\.daemonset[^,]*$'}
  - {path: '\.f:annotations\.\.$', request: /daemonsets}
  - {path: '\.fieldsV1\.f:metadata(\.f:annotations)?$', request: /daemonsets, bulkhead: '^absent$', kubernetes: '^(\{"f:annotations":)?\{\}\}?$'}
  - {path: '\.cells\.Selector$', request: /jobs}
- manual: A Job without labels gets those of its template, but not the generated `job-name` and `controller-uid`
  cases:
  - {path: '\.metadata\.labels(\.(batch\.kubernetes\.io/)?(job-name|controller-uid))?$', request: /jobs, bulkhead: '^absent$', diverges: true}
- manual: A change of a Deployment's annotations does not raise its `metadata.generation`
  cases:
  - {path: '\.metadata\.generation$', request: '/deployments', except: 'fieldManager=(alpha|beta|gamma)', both: '^\d'}
- manual: A headless Service without a selector is `SingleStack`
  cases:
  - {path: '\.(f:)?ipFamil(ies|yPolicy)$', request: '"clusterIP":"None"'}
- manual: 'A terminating namespace has `deletionGracePeriodSeconds: 0`, `kubernetes` comes first in `spec.finalizers`, and the deletion of a CRD raises its `generation`'
  cases:
  - {path: '\.deletionGracePeriodSeconds$', request: 'DELETE /api/v1/namespaces/[^/]*"|DELETE \S*/customresourcedefinitions', bulkhead: '^0$'}
  - {path: '\.spec\.finalizers$', apart_from: '"kubernetes",|,"kubernetes"'}
  - {path: '\.metadata\.generation$', request: 'DELETE \S*/customresourcedefinitions'}
- manual: A PersistentVolume has no `lastPhaseTransitionTime`, and a dry run of a pod with scheduling gates has no `lastTransitionTime`
  cases:
  - {path: '\.lastPhaseTransitionTime$', bulkhead: '^absent$'}
  - {path: '\[PodScheduled\]\.lastTransitionTime$', request: dryRun, bulkhead: '^absent$'}
- manual: A Scale, a TokenReview and a list of custom resources can include or omit a zero value
  cases:
  - {path: '^\.body\.(spec\.replicas|status\.(selector|authenticated)|metadata\.continue)$', request: '/scale|tokenreviews|/widgets', both: '^(absent|0|""|false)$'}
- manual: A review has no `managedFields` and no `creationTimestamp`, and has Bulkhead's own `reason` or `error`
  cases:
  - {path: '^\.body\.(metadata\.(managedFields|creationTimestamp)|status\.(reason|error))$', request: 'reviews"'}
- manual: '`managedFields` entries use the stored version of a built-in kind'
  cases:
  - {path: '\.managedFields\.', request: &other '/(autoscaling/v1|events\.k8s\.io/v1|admissionregistration\.k8s\.io/v1beta1)/'}
  - {path: '\.managedFields\.\(differential,Update,,(events\.k8s\.io/)?v1\)$', request: 'GET \S*/events(\?|")'}
  - {path: '\.message$|\.phrase$', request: *other, both: conflict, apart_from: ' using [\w./]+'}
- manual: Errors about Events name the core group too
  cases:
  - {path: '^\.body\.(message|details\.group)$', request: /events\.k8s\.io/, apart_from: '^absent$|^"events\.k8s\.io"$|\.events\.k8s\.io'}
- manual: The response to a patch that removes the last finalizer has the `resourceVersion` of the deletion
  cases:
  - {path: '^\.hasNewVersion$', request: finalizers, bulkhead: 'true'}
- manual: A TokenReview does not return the token
  cases:
  - {path: '^\.body\.spec$', request: tokenreviews, bulkhead: '^absent$'}
- manual: A `generation` in a request is ignored
  cases:
  - {path: '\.metadata\.generation$', request: '"generation":7', bulkhead: '^absent$'}
- manual: 'the creator of a pod does not own `serviceAccountName: default`, the conditions of a Job are owned one by one, and those of a CertificateSigningRequest have owners too'
  cases:
  - {path: '\.fieldsV1\.f:spec\.f:serviceAccount(Name)?$', request: '/pods.*"serviceAccount(Name)?":"default"', bulkhead: '^absent$'}
  - {path: '\.managedFields\.\(reporter,Update,status,(batch/v1\)\.fieldsV1\.f:status\.f:conditions\.k:|certificates)', kubernetes: '^absent$'}
- manual: 'A write that only spells out a default or an empty map, such as `partition: 0`, does not raise `generation`'
  cases:
  - {path: '\.metadata\.generation$', request: '/statefulsets/.*updateStrategy', both: '^\d', diverges: true}
  - {path: '\.metadata\.generation$|^\.hasNewVersion$', request: '/networkpolicies/.*podSelector', diverges: true}
- manual: A change of a Service to `ExternalName` leaves no owner of `internalTrafficPolicy`
  cases:
  - {path: '\.f:internalTrafficPolicy$', request: ExternalName, bulkhead: '^absent$'}
