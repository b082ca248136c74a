// The JSON that `ctl ui` exchanges with its pages. This file has only types, so the browser never loads it.
// Times are Unix seconds, memory is in bytes, and CPU is in cores.

/**
 * @typedef {object} Session
 * @property {string} context The context of ctl's configuration.
 * @property {string} namespace From `ctl ui -n`. Empty if the flag was omitted.
 * @property {string} user
 * @property {string[]} groups
 * @property {string} version The version of ctl.
 */

/**
 * @typedef {object} Connection
 * @property {'connecting' | 'connected' | 'cluster-unreachable' | 'console-unreachable' | 'signed-out'} state
 *   `console-unreachable`: `ctl ui` has exited. `signed-out`: the browser needs the link that `ctl ui` printed.
 * @property {string} message The cause, if the cluster is unreachable.
 */

/**
 * @typedef {'forbidden' | 'not-found' | 'invalid' | 'conflict' | 'unavailable' | 'limit' | 'failed'} ErrorCode
 *
 * @typedef {object} Problem An error or warning in a manifest.
 * @property {number} line From 1.
 * @property {number} column From 1.
 * @property {string} path
 * @property {string} message
 */

/**
 * @typedef {object} Resource A built-in kind or a CRD.
 * @property {string} resource The ID in requests: the plural of a built-in kind (`pods`), or the name of a CRD (`widgets.example.com`).
 * @property {string} kind
 * @property {string} group
 * @property {string} plural
 * @property {string[]} shortNames
 * @property {boolean} namespaced
 * @property {boolean} custom
 * @property {boolean} writable False if only the cluster writes the kind.
 * @property {boolean} scalable
 * @property {boolean} rollsOut Supports `restart`, `revisions` and `rollback`.
 *
 * @typedef {object} Ref
 * @property {string} resource
 * @property {string} [namespace] Ignored for a cluster-scoped resource.
 * @property {string} name
 *
 * @typedef {object} Query
 * @property {string} resource
 * @property {string} [namespace] Default: all namespaces.
 * @property {string} [labels] A label selector.
 * @property {string} [fields] A field selector, such as `spec.nodeName=n1` or `involvedObject.kind=Pod,involvedObject.name=web`.
 */

/**
 * @typedef {'ok' | 'done' | 'waiting' | 'error' | 'terminating'} Health
 *   `done` is a completed pod. `error` includes crashing pods, nodes that are not ready and Warning events.
 *
 * @typedef {object} Summary
 * @property {string} namespace
 * @property {string} name
 * @property {Health} health
 * @property {string} status The STATUS column, such as `CrashLoopBackOff`. Empty if the kind has none.
 * @property {string} message The progress or the failure, such as a rollout's. Empty once the object is ready.
 * @property {string} node The node of a pod.
 * @property {string} owner The controller, such as `ReplicaSet/web-5d4f`, or the subject of an event.
 * @property {number} time The creation, or the last occurrence of an event.
 *
 * @typedef {any} KubeObject An object as `ctl get -o json` prints it: zero values are omitted. A Secret's values are `<hidden>`.
 * @typedef {Summary & {object: KubeObject}} Item `object` has only the selected fields.
 * @typedef {Item & {cells: string[]}} Row
 */

/**
 * @typedef {object} TableView
 * @property {string} [search] Words that must all occur in the namespace, a cell or a `key=value` label. Case is ignored.
 * @property {Health[]} [health] Default: any.
 * @property {string} [sort] The name of a column, `NAMESPACE`, or `HEALTH` for the worst first. Default: namespace, then name.
 * @property {boolean} [descending]
 * @property {number} [offset]
 * @property {number} [limit] Default 100, at most 500.
 * @property {string[]} [select] As in `watchObjects`.
 *
 * @typedef {object} Table
 * @property {{name: string, wide: boolean}[]} columns The columns of `ctl get -o wide`, without NAMESPACE.
 * @property {Row[]} rows The requested window.
 * @property {number} offset The index of the first row among the matching rows.
 * @property {number} matched The number of rows that pass `search` and `health`.
 * @property {number} total
 * @property {Record<Health, number>} counts Of all rows.
 * @property {boolean} complete False while the initial list is still arriving.
 */

/**
 * @typedef {object} Finding Evidence that an isolation layer stopped a program.
 * @property {string} container
 * @property {string} layer
 * @property {'error' | 'info'} severity `error` if the container's run failed.
 * @property {string} reason Such as `SyscallDenied`.
 * @property {string} summary
 * @property {string[]} evidence The observations, which may contain a program's output.
 * @property {string} fix
 * @property {string} patch The fix as YAML to merge into the pod or its template. It may be empty.
 *
 * @typedef {object} Reason One result of `ctl why`.
 * @property {'error' | 'waiting' | 'info'} severity
 * @property {string} subject Such as `pod/web-1`.
 * @property {string} reason
 * @property {string} message
 * @property {string} hint
 * @property {Finding | null} finding
 *
 * @typedef {object} Isolation
 * @property {string} container
 * @property {number} pid
 * @property {number} time
 * @property {{layer: string, expected: string, observed: string, isolated: boolean}[]} rows
 */

/**
 * @typedef {object} Draft
 * @property {string} yaml
 * @property {Ref} [ref] The object to replace. Without it, the documents are applied as by `ctl apply`.
 * @property {string} [base] With `ref`: the text that `getEditableYaml` returned. A concurrent change fails with `conflict`.
 * @property {string} [namespace] Without `ref`: the namespace of documents that name none.
 *
 * @typedef {object} Applied
 * @property {(Ref & {outcome: 'created' | 'configured' | 'unchanged', diff: string})[]} results `diff` is a unified diff.
 * @property {Problem[]} warnings
 *
 * @typedef {object} Change One entry of `ctl history`.
 * @property {number} revision
 * @property {number} time
 * @property {string} actor
 * @property {string} verb
 * @property {'created' | 'changed' | 'deleted' | 'known'} what
 * @property {string[]} paths
 * @property {number} morePaths
 *
 * @typedef {object} Revision One entry of `ctl rollout history`.
 * @property {number} number
 * @property {string} name The ReplicaSet or ControllerRevision.
 * @property {number} time
 * @property {number | null} replicas
 * @property {string[]} images
 * @property {string} cause
 * @property {string} diff The unified diff of the pod template against the preceding revision.
 */

/**
 * @typedef {'Promote' | 'Abort' | 'Retry'} RolloutAction
 * @typedef {{revision: string, time: number, text: string}} FailureLog The revision and the time identify the failed rollout.
 *
 * @typedef {object} BackupOptions
 * @property {string} namespace
 * @property {string} claim
 * @property {string} repository Empty for the default.
 * @property {string} consistency Empty for that of the repository.
 * @property {boolean} verify
 *
 * @typedef {{namespace: string, claim: string, id: string, time: number, tag: string, bytes: number}} Snapshot
 * @typedef {{newest: Snapshot[], total: number}} Snapshots
 */

/**
 * The reports of a simulation have the fields of proto/schema/simulation.proto, which describes them.
 *
 * @typedef {object} Scenario
 * @property {string[]} loseNodes
 * @property {string[]} loseZones
 * @property {string[]} drainNodes
 * @property {string[]} drainZones
 * @property {{like: string, count: number}} [addNodes]
 * @property {Draft} [manifests]
 * @property {boolean} eachNode
 *
 * @typedef {{done: number, total: number}} SimulationProgress
 *
 * @typedef {object} Prediction
 * @property {Report} report
 * @property {{node: string, report: Report}[]} [nodes] With `eachNode`.
 * @property {Problem[]} warnings
 *
 * @typedef {object} Report
 * @property {PodPrediction[]} pods
 * @property {WorkloadPrediction[]} workloads
 * @property {{namespace: string, name: string, endpointsBefore: number, endpointsAfter: number}[]} services
 * @property {{namespace: string, name: string, reason: string}[]} budgets
 * @property {{namespace: string, claim: string, node: string}[]} volumes
 * @property {string[]} notes
 * @property {number} problems
 * @property {number} omitted
 *
 * @typedef {{namespace: string, workload: string, reason: string, problem: boolean}} Effect `workload` is such as `deployment/web`.
 * @typedef {Effect & Record<'name' | 'cause' | 'outcome' | 'fromNode' | 'toNode', string>} PodPrediction
 * @typedef {Effect & Record<'readyBefore' | 'readyLowest' | 'readyAfter', number>} WorkloadPrediction
 */

/**
 * @typedef {object} DrainOptions DaemonSet pods always keep running.
 * @property {string} node
 * @property {boolean} [force] Also evicts pods without a controller.
 * @property {boolean} [deleteEmptyDirData]
 *
 * @typedef {object} DrainProgress
 * @property {number} total
 * @property {number} evicted
 * @property {string} note A line for the user, such as a blocking PodDisruptionBudget. It may be empty.
 *
 * @typedef {object} Member
 * @property {string} name
 * @property {string} address
 * @property {'leader' | 'follower' | 'learner' | 'unreachable'} role
 * @property {number} term
 * @property {number} appliedIndex
 * @property {number | null} lag Log entries behind the leader. Null if the member or the leader is unreachable.
 * @property {boolean} nearlyFull
 * @property {number} schemaLevel
 *
 * @typedef {object} Permission
 * @property {string} verb
 * @property {string} resource An ID as in `Resource`, optionally with a subresource: `pods/exec`.
 * @property {string} [namespace]
 * @property {string} [name]
 */

/**
 * @typedef {{namespace: string, name: string, cpu: number, memory: number}} Usage
 *
 * @typedef {[time: number, value: number][]} Series
 * @typedef {object} UsageHistory
 * @property {number} interval The usual seconds between samples. A larger gap has no data.
 * @property {{name: string, claim: string, used: number, capacity: number}[]} volumes
 * @property {{name: string, cpu: Series, throttled: Series, memory: Series}[]} containers `throttled` is a fraction of the CFS periods.
 * @property {Series} received Bytes per second.
 * @property {Series} sent Bytes per second.
 */

/**
 * @typedef {Record<'time' | 'rate' | 'clientErrors' | 'serverErrors' | 'p50' | 'p95' | 'p99', number>} RouteSample
 *   Requests per second, the fractions with status 4xx and 5xx, and latencies in seconds.
 *
 * @typedef {{kind: string, namespace: string, name: string, service: string, samples: RouteSample[]}} RouteSeries
 *   `service` is NAMESPACE/NAME, or empty for all requests of the object.
 *
 * @typedef {object} RouteMetrics The last hour of a named object, or else one sample of the last five minutes for each object.
 * @property {number} interval The seconds between samples. An interval without requests has none.
 * @property {RouteSeries[]} series
 * @property {string[]} missingNodes The nodes that did not respond.
 */

/**
 * @typedef {{namespace: string, name: string, container?: string}} PodRef
 *
 * @typedef {object} LogChunk
 * @property {string} text Each line starts with its timestamp. The last line may continue in the next chunk.
 * @property {boolean} [reset] The log starts over, so earlier chunks are obsolete.
 *
 * @typedef {object} Span Terminal cells with equal attributes.
 * @property {string} text
 * @property {number} cells The width, in columns.
 * @property {number | string | null} foreground An index into xterm's palette, or `#rrggbb`.
 * @property {number | string | null} background
 * @property {('bold' | 'dim' | 'italic' | 'underline' | 'inverse' | 'cursor')[]} styles
 *
 * @typedef {object} Screen
 * @property {number} rows
 * @property {[row: number, spans: Span[]][]} changed
 * @property {number} scrolled How many lines the view is scrolled back.
 * @property {boolean} applicationCursor The cursor keys send SS3 sequences.
 * @property {boolean} alternate A full-screen program is running.
 * @property {number | null} exitCode
 *
 * @typedef {{keys: string} | {paste: string} | {resize: {columns: number, rows: number}} | {scroll: number}} TerminalInput
 */

/**
 * @template T
 * @typedef {object} Observer
 * @property {(value: T) => void} next
 * @property {(error: import('./api-socket.js').ApiError) => void} error No value follows, except in `poll`. Watches survive lost connections.
 * @property {() => void} [done] A finite stream has completed.
 * @property {AbortSignal} signal Closes the stream.
 */

export {};
