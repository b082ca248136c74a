# Values that would also differ between two Kubernetes clusters. Each case is a set of regular expressions; see `rules.rs`.

# Random and time-dependent values. Both servers must return the field.
- cases:
  - {path: '.', apart_from: '[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}'}
  - {path: '(\.(creationTimestamp|deletionTimestamp|lastTransitionTime|lastUpdateTime|lastPhaseTransitionTime|Created At)|\)\.time)$', both: '^"\d{4}-\d\d-\d\dT\d\d:\d\d:\d\dZ"$'}
  - {path: '\.cells\.(Age|Last Seen|First Seen|Duration)$', both: '^"\d+s"$'}
  - {path: '\.metadata\.continue$', both: '^".+"$'}
  - {path: '.', request: generateName, apart_from: 'new-[a-z0-9]{5}'}

# Allocated addresses and ports.
- cases:
  - {path: '\.(clusterIPs?|Cluster-IP)$', except: clusterIP, apart_from: '10\.96\.\d+\.\d+'}
  - {path: '\.nodePort$', except: nodePort, both: '^3\d{4}$'}

# A controller's write changes the resourceVersion.
- controller: true
  cases:
  - {path: '\.metadata\.resourceVersion$', both: '^"\d+"$'}
  # kube-controller-manager would fill in the status. Bulkhead must return every field that kube-apiserver returns without it.
  - {path: '^(\.body|.*\.object|.*\.items\[[^\]]*\])\.status[.\[]', bulkhead: '^[^a]', except: '/status\?|/widgets|/scale|reviews'}
