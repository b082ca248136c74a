# Values that would also differ between two Kubernetes clusters. Each case is a set of regular expressions; see `rules.rs`.

# Random and time-dependent values. Both servers must return the field.
- cases:
  - {path: '.', apart_from: '[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}'}
  - path: '(\.(creationTimestamp|deletionTimestamp|lastTransitionTime|lastUpdateTime|Created At)|\)\.time)$'
    both: '^"20\d\d-\d\d-\d\dT\d\d:\d\d:\d\dZ"$'
  - {path: '\.cells\.(Age|Last Seen|First Seen|Duration)$', both: '^"\d+s"$'}
  - {path: '\.metadata\.continue$', both: '^".+"$'}
  - {path: '.', request: generateName, apart_from: 'new-[a-z0-9]{5}'}
  # A repeated apply of an atomic list with defaults renews the time of its entry. If a new second has begun, that reorders the entries, and
  # kube-apiserver stores them (apiserver, pkg/endpoints/handlers/fieldmanager/equality.go compares them by index).
  - {path: '^\.hasNewVersion$', request: '"APPLY \S*webhookconfigurations/.*"rules"', bulkhead: '^false$'}

# Allocated addresses and ports.
- cases:
  - {path: '\.(clusterIPs?|Cluster-IP)$', except: '10\.96\.', apart_from: '10\.96\.\d+\.\d+'}
  - {path: '\.nodePort$', except: nodePort, both: '^3\d{4}$'}

# The build and the address of the server, and the name of its administrators' group.
- cases:
  - {path: '^\.body\.(buildDate|compiler|gitCommit|gitTreeState|gitVersion|goVersion)$', request: GET /version, both: '^"'}
  - {path: '\[(customresourcedefinitions|mutatingadmissionpolic\w+)\]\.storageVersionHash$', both: '^"'}
  - {path: '^\.body\.serverAddressByClientCIDRs', request: GET /api"}
  - {path: '\.spec\.(groups|extra)$', request: certificatesigningrequests}

# The work of controllers. Bulkhead's controllers run, and kube-controller-manager and kube-scheduler do not.
- controller: true
  cases:
  - {path: '\.metadata\.resourceVersion$', both: '^"\d+"$'}
  - {path: '^\.hasNewVersion$', request: 'as=PartialObjectMetadata;'}
  # Bulkhead must return each status field that kube-apiserver returns.
  - {path: &status '^(\.body|.*\.object|.*\.items\[[^\]]*\])\.status[.\[]', bulkhead: '^[^a]', except: '/status\?|/widgets/|/scale|reviews'}
  # In a write to the status, only the additional fields come from controllers.
  - {path: *status, kubernetes: '^absent$', request: '/status\?', except: /widgets/}
  - {path: '\.status\.(phase|replicas)$', both: '^[^a]', request: '/status\?|/scale', except: /widgets/}
  # The age of a Secret. Only the first table of a watch names its columns.
  - {path: '\.cells\.3$', both: '^"', request: '/secrets\?watch'}
  - {path: '\.cells\.(Status|Request|Limit|Available)$', both: '^"', request: '/(jobs|persistentvolumes|resourcequotas|apiservices)'}
  - {path: '\.metadata\.annotations\.deployment\.kubernetes\.io/revision$', kubernetes: '^absent$'}
  - {path: '\.metadata\.annotations$', bulkhead: '^\{"deployment\.kubernetes\.io/revision":"\d+"\}$', kubernetes: '^absent$'}
  # A manager owns a map or list itself only if no controller has created it before.
  - {path: '\.fieldsV1\.f:status\.f:conditions\.\.$'}
  - {path: '\.fieldsV1\.f:metadata\.f:annotations\.\.$', request: /deployments}
  - {path: '\.managedFields\.\(reporter,', request: '/resourcequotas/', bulkhead: '^absent$'}
  # The controllers for CRDs and APIServices run inside kube-apiserver, some time after the write.
  - {path: '\.status\.conditions(\[(Available|Terminating|Established|NamesAccepted)\].*)?$', request: '/(apiservices|customresourcedefinitions)'}
