# The accepted differences. `manual` quotes docs/reference/kubernetes*.md. Each case is a set of regular expressions; see `rules.rs`.

# Resources and discovery
- manual: Bulkhead reports the version 1.36
  cases:
  - {path: '^\.body\.(minor|emulationMinor)$', request: GET /version, bulkhead: '^"36"$'}
  - {path: '^\.body\.minCompatibilityMinor$', request: GET /version, bulkhead: '^"35"$'}
- manual: The kubelet's API, except for its [metrics]
  cases:
  - {path: '\.resources\[nodes(/proxy|\]\.subresources\[proxy)\]\.verbs$', bulkhead: '^\["get"\]$'}
- manual: '`metrics.k8s.io` is built in, and MutatingAdmissionPolicy and its binding are also served as `v1`'
  cases:
  - {path: '\[(metrics\.k8s\.io|mutatingadmissionpolic\w+)\]$', kubernetes: '^absent$'}
- manual: The API groups `networking.bulkhead.io` and `storage.bulkhead.io` exist only in Bulkhead
  cases:
  - {path: '\[(networking|storage)\.bulkhead\.io\]$', kubernetes: '^absent$'}
- manual: A Node cannot be created through the API
  cases:
  - {path: '\.resources\[nodes\]\.verbs$', apart_from: '"create",'}
  - {path: '^\.code$', request: '(POST|PUT) /api/v1/nodes', bulkhead: '^4.*joins', stops: true}
- manual: the deletion of namespaces as a collection
  cases:
  - {path: '\.resources\[namespaces\]\.verbs$', apart_from: '"deletecollection",'}

# Unsupported features
- manual: IPv6 or dual-stack pods and Services
  cases:
  - {path: '^\.causes$', request: IPv6}
- manual: An unsupported field of a built-in kind is rejected
  cases:
  - {path: '^\.code$', bulkhead: '^422 .*spec\.strategy: .*not supported'}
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
- manual: A server-side apply without `apiVersion` and `kind`
  cases:
  - {path: '^\.code$', bulkhead: '^200', kubernetes: '^400 invalid object type'}
- manual: A server-side apply to a `v1beta1` MutatingAdmissionPolicy or its binding, if `matchConstraints` or `matchResources` differs from another field manager's value only in defaulted fields
  cases:
  - {path: '^\.code$', request: /v1beta1/, bulkhead: '^200', kubernetes: '^409 Apply failed with 1 conflict.*: \.spec\.match(Resources|Constraints)$'}
- manual: A change of the spec of a PersistentVolumeClaim that is not bound yet
  cases:
  - {path: '^\.code$', bulkhead: '^200', kubernetes: '^422 PersistentVolumeClaim .*spec is immutable'}
- manual: A change of a StatefulSet to `OnDelete` that leaves the default `rollingUpdate` in place
  cases:
  - {path: '^\.code$', bulkhead: '^200', kubernetes: '^422 StatefulSet.*invalid: spec\.updateStrategy\.rollingUpdate: Invalid value: \{"Partition":0'}
- manual: A server-side apply that removes the last key of a map in a custom resource
  cases:
  - {path: '^\.code$', request: '"APPLY .*/widgets/', except: '":null', bulkhead: '^200', kubernetes: 'in body must be of type object: "null"'}
- manual: A list with `resourceVersionMatch=Exact` and an earlier `resourceVersion`
  cases:
  - {path: '^\.code$', request: Exact, bulkhead: '^410', kubernetes: '^200'}
- manual: A `dataSource` that lacks its `apiGroup`
  cases:
  - {path: '^\.code$', bulkhead: '^422 .*needs an apiGroup', kubernetes: '^201'}
- manual: A dry run with a `nodePort` outside the range
  cases:
  - {path: '^\.code$', request: dryRun, bulkhead: '^422 .*nodePort: Invalid value: 80', kubernetes: '^201'}

# Errors
- manual: The text after these phrases, and the message of any other error, is Bulkhead's own
  cases:
  - {path: '^\.causes\[.*\]\.message$', kubernetes: '^"(Invalid|Required|Unsupported|Duplicate|Forbidden|Not found|Too)'}
  - {path: '^\.body\.message$', both: ' is invalid: ', apart_from: ' is invalid: .*'}
  - {path: '^\.body\.message$', both: ' is forbidden: ', kubernetes: ' is forbidden: ([^Uu]|user not permitted to sign)', apart_from: ' is forbidden: .*'}
  - path: '^\.body\.message$'
    kubernetes: '(?i)^"(the (name|namespace) of the|the object provided|the body of|the server (rejected|does not allow)|only the following|invalid|unable to parse|strconv|error decoding|token is|\d+: )|cannot be handled as|field (label|selector)|precondition|failed to create typed patch'
- manual: A cause can name a different field than in Kubernetes
  cases:
  - {path: '^\.causes\.inner$'}
  - {path: '^\.causes$', bulkhead: '^\[\{"reason":"FieldValueRequired","message":"Required value","field"'}
  - {path: '^\.causes\[spec\]\.reason$', bulkhead: '"message":"Required value"'}
  - {path: '^\.causes$', bulkhead: '"field":"[^"]*(containers\[0\]\.name|\.value|clusterIP|binaryData\[a\]|\.type)"'}
  - {path: '^\.causes$', kubernetes: 'spec\.persistentvolumesource'}
  - {path: '^\.causes$', request: /resourceclaim, both: 'FieldValueForbidden.*"field":"[^"]*(adminAccess|spec\.metadata)'}
  - {path: '^\.causes$', kubernetes: '"field":"(spec\.attachedRequired|volumeMode)"'}
- manual: one mistake can produce more or fewer entries in `details.causes`
  cases:
  - {path: '^\.causes\.further$'}
  - {path: '^\.causes\[metadata\.name\]\.reason$', request: /widgets}
- manual: For uncommon mistakes, such as the removal of an immutable field, the type of a cause can differ too
  cases:
  - {path: '^\.causes(\[.*\]\.reason)?$', request: 'fieldManager=(alpha|beta|gamma)', both: FieldValue}
- manual: If a precondition fails, a creation is denied or a SubjectAccessReview is invalid, the error's `details` name the requested object
  cases:
  - {path: '^\.body\.(message|details\.kind)$', request: 'subjectaccessreviews"', apart_from: '^absent$|^"SubjectAccessReview"?|^"| is invalid: .*'}
  - {path: '^\.body\.details\.kind$', request: preconditions}
  - {path: '^\.body\.(message|details\.name)$', request: '"POST .*impersonate', apart_from: '^absent$|^"a"$| \\"a\\"'}
- manual: Some errors omit an empty `details` object
  cases:
  - {path: '^\.body\.details$', bulkhead: '^absent$', kubernetes: '^\{\}$'}
- manual: If a request is both invalid and forbidden, the two servers can report different errors
  cases:
  - {path: '^\.code$', request: '"PUT .*"invalid":"a b"', bulkhead: '^403 .*cannot create', kubernetes: '^422'}
  - {path: '^\.code$', request: 'GET /api/v1/namespaces/[^/]*/scale', bulkhead: '^404', kubernetes: '^403'}
- manual: An RBAC binding without a `roleRef` gets 422 where Kubernetes returns 500
  cases:
  - {path: '^\.code$', bulkhead: '^422 .*roleRef: Required', kubernetes: '^500 unsupported role reference'}
- manual: An unknown API group returns a `Status` instead of plain text
  cases:
  - {path: '^\.body$', kubernetes: 404 page not found}
- manual: A malformed strategic merge patch gets the status 400 or 422 where Kubernetes returns 500
  cases:
  - {path: '^\.code$', bulkhead: '^(400|422)', kubernetes: '^500 .*(declared merge key|unable to find api field)'}

# Tables
- manual: Table columns have no description
  cases:
  - {path: '\.columnDefinitions\[.*\]\.description$', bulkhead: '^""$'}
- manual: '`-o wide` has additional columns'
  cases:
  - {path: '\.columnDefinitions\[[^\]]*\]$', bulkhead: '"priority":1', kubernetes: '^absent$'}
  - {path: '\.cells\.(Age|Node|Reason|Renewed)$', kubernetes: '^absent$'}
  - {path: '\.cells\.(Storageclassname|Capacity)$', request: /csistoragecapacities, kubernetes: '^absent$'}

- manual: tables always have the version `meta.k8s.io/v1`
  cases:
  - {path: '\.apiVersion$', kubernetes: '^"meta\.k8s\.io/v1beta1"$'}

# Objects
- manual: The items of a list have `kind` and `apiVersion`
  cases:
  - {path: '\.items\[[^\]]*\]\.(kind|apiVersion)$', kubernetes: '^absent$'}
- manual: Status fields that Bulkhead itself writes have no entry in `managedFields`
  cases:
  - {path: '\.managedFields\.\(kube-apiserver,Update,status,', bulkhead: '^absent$'}
# In Kubernetes, a controller adds the finalizer again.
- manual: Removing a storage object's protection finalizer has no effect
  cases:
  - {path: '\.metadata\.finalizers$', bulkhead: '^\["kubernetes\.io/(pvc?|vac)-protection"\]$', kubernetes: '^absent$'}
  - {path: '^\.hasNewVersion$', request: '"PUT \S*/volumeattributesclasses/', bulkhead: '^false$'}
- manual: CRDs have no protection finalizer
  cases:
  - {path: '\.metadata\.finalizers$', bulkhead: '^absent$', kubernetes: '^\["customresourcecleanup[^"]*"\]$'}
- manual: Some fields have different field managers than in Kubernetes
  cases:
  # The creator of a claim also owns the one of these two fields that it did not write.
  - {path: '\.fieldsV1\.f:spec\.f:dataSource(Ref)?$', kubernetes: '^absent$'}
  # A status write counts for the ownership of the metadata that it sends, although that metadata is ignored.
  - {path: '\.fieldsV1\.f:metadata(\.f:finalizers)?$', request: /volumeattachments/}
  # kube-apiserver 1.34 serializes an absent list of devices as null. 1.36 omits it.
  - {path: '\.fieldsV1\.f:spec\.f:devices$', request: /resourceslices/, bulkhead: '^absent$'}
- manual: Pods get no default tolerations
  cases:
  - {path: '\.spec\.tolerations(\[\d\])?$', bulkhead: '^absent$', kubernetes: '^\[?\{"key":"node\.kubernetes\.io/(not-ready|unreachable)"'}
- manual: Pods of the `default` ServiceAccount get no token
  cases:
  - {path: '\.(volumes|volumeMounts)$', request: '"automountServiceAccountToken":null', bulkhead: '^absent$', kubernetes: kube-api-access}
- manual: does not show the token's `kube-api-access` volume
  cases:
  - {path: '\.(volumes|volumeMounts)$', request: /pods, bulkhead: '^absent$', kubernetes: '^\[\{"name":"kube-api-access', diverges: true}
- manual: A DaemonSet has no annotation `deprecated.daemonset.template.generation`
  cases:
  - {path: 'deprecated\.daemonset\.template\.generation$', bulkhead: '^absent$'}
  - {path: '(annotations|f:metadata)$', bulkhead: '^absent$', kubernetes: '^(\{"f:annotations":)?\{("\.":\{\},)?"(f:)?deprecated\.daemonset[^,]*$'}
  - {path: '\.f:annotations\.\.$', request: /daemonsets}
  - {path: '\.fieldsV1\.f:metadata(\.f:annotations)?$', request: /daemonsets, bulkhead: '^absent$', kubernetes: '^(\{"f:annotations":)?\{\}\}?$'}
  # A PUT that omits the annotation makes its manager the owner, also if it changes no other field.
  - {path: '\.managedFields\.\([^)]*\)$', bulkhead: '^absent$', kubernetes: '"fieldsV1":\{"f:metadata":\{"f:annotations":\{"f:deprecated\.daemonset\.template\.generation":\{\}\}\}\}'}
- manual: A headless Service without a selector is `SingleStack`
  cases:
  - {path: '\.(f:)?ipFamil(ies|yPolicy)$', request: '"clusterIP":"None"'}
- manual: A PersistentVolume has no `lastPhaseTransitionTime`
  cases:
  - {path: '\.lastPhaseTransitionTime$', bulkhead: '^absent$'}
- manual: The response to a TokenReview or an access review has no `managedFields` or `creationTimestamp`, and its `reason` or `error` is worded differently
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
- manual: When removing the last finalizer deletes an object, the response has the new `resourceVersion` of that deletion
  cases:
  - {path: '^\.isRemovedWithNewVersion$', bulkhead: 'true'}
- manual: A `generation` in a request is ignored
  cases:
  - {path: '\.metadata\.generation$', request: '"generation":7', bulkhead: '^absent$'}
- manual: 'The creator of a pod does not own `serviceAccountName: default`. In Jobs and CertificateSigningRequests, the client that writes a status condition owns that condition'
  cases:
  - {path: '\.fieldsV1\.f:spec\.f:serviceAccount(Name)?$', request: '/pods.*"serviceAccount(Name)?":"default"', bulkhead: '^absent$'}
  - {path: '\.managedFields\.\(reporter,Update,status,(batch/v1\)\.fieldsV1\.f:status\.f:conditions\.k:|certificates)', kubernetes: '^absent$'}
- manual: 'Adding an empty `matchLabels: {}` to a NetworkPolicy does not raise its `generation`'
  cases:
  - {path: '\.metadata\.generation$|^\.hasNewVersion$', request: '/networkpolicies/.*podSelector', diverges: true}
- manual: After a Service changes to `ExternalName`, no field manager owns `internalTrafficPolicy`
  cases:
  - {path: '\.f:internalTrafficPolicy$', request: ExternalName, bulkhead: '^absent$'}
- manual: If a client removes `spec.limits` from a LimitRange, its entry in `managedFields` does not list that field
  cases:
  - path: '\.managedFields\.\([^)]*,Update,[^)]*\)(\.fieldsV1\.f:spec(\.f:limits)?)?$'
    request: '/limitranges/.*("limits":null|"op":"remove")'
    bulkhead: '^absent$'
    kubernetes: '^\{\}$|^\{"f:limits":\{\}\}$|"fieldsV1":\{"f:spec":\{"f:limits":\{\}\}\}'
    diverges: true
- manual: The first server-side apply to an Event without a `source` gives it a new `resourceVersion`
  cases:
  - {path: '^\.hasNewVersion$', request: '"APPLY \S*/events/', except: '"(deprecatedS|s)ource"', bulkhead: '^true$'}

# Kinds without effect
- manual: There are no default objects, and no `Dangling` condition
  cases:
  - {path: '\.cells\.MissingPL$', bulkhead: '^"\?"$'}
  - {path: '\.status\.conditions(\[Dangling\])?$', request: /flowschemas, bulkhead: '^absent$', kubernetes: Dangling}
  - {path: '\.managedFields\.\(api-priority-and-fairness-config-consumer', bulkhead: '^absent$'}
- manual: IPAddress rows omit Kubernetes' unnamed third cell
  cases:
  - {path: '\.cells\.2$', request: /ipaddresses, bulkhead: '^absent$'}
- manual: '`storageVersionHash` never denotes a beta version'
  cases:
  - {path: '\.resources\[(deviceclasses|resource(claims|claimtemplates|slices)|volumeattributesclasses)\]\.storageVersionHash$'}
