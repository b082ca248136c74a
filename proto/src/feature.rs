//! The behaviour that depends on a schema level. Fields and values declare their levels in the schema instead (`schema/options.proto`).

macro_rules! features {
    ($($(#[$doc:meta])* $name:ident = $level:literal,)*) => {
        /// A behaviour that members or agents have only from some schema level on.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum Feature {
            $($(#[$doc])* $name,)*
        }

        impl Feature {
            /// Returns the schema level that introduced the feature.
            #[inline]
            pub const fn level(self) -> u32 {
                match self {
                    $(Self::$name => $level,)*
                }
            }

            /// Whether a cluster, member, agent or backup at `level` has the feature.
            #[inline]
            pub const fn is_in(self, level: u32) -> bool {
                level >= self.level()
            }
        }

        const _: () = assert!($($level <= crate::SCHEMA_LEVEL)&&*);
    };
}

features! {
    /// From this level on, apply rejects a binding if the pod does not fit the node.
    FitCheckOnBind = 4,
    /// From this level on, a node's status has its agent's schema level.
    AgentLevelInStatus = 4,
    /// The level of finalizers, including foreground deletion.
    Finalizers = 5,
    /// The level of CA rotation, and of the certificate issuer in a node's status.
    CaRotation = 6,
    /// The level of aggregated ClusterRoles.
    AggregatedRoles = 6,
    /// From this level on, the history stores last applied configurations, an undo restores them, and a recreated namespace starts without the
    /// history of its predecessor.
    LastAppliedInHistory = 7,
    /// From this level on, clusters have all of Kubernetes' system namespaces.
    SystemNamespaces = 7,
    /// From this level on, nodes also have the deprecated `beta.kubernetes.io` labels for OS and architecture.
    BetaNodeLabels = 7,
    /// From this level on, a host port is reserved only on its `hostIP`.
    PortsByAddress = 7,
    /// The level of retryable joins: a token records its users, and the node joins in the same command.
    RetryableJoins = 7,
    /// From this level on, agents receive items and report their progress with `Reached` messages. Older controllers close the session on
    /// receiving one.
    NodeItems = 8,
    /// From this level on, members implement the barrier RPC.
    Barrier = 8,
    /// The level of PersistentVolumeClaims, and of volumes in a node's status.
    Volumes = 9,
    /// The level of evictions that respect PodDisruptionBudgets.
    DisruptionBudgets = 10,
    /// The level of HorizontalPodAutoscalers.
    Autoscalers = 10,
    /// The level of Ingresses: older agents serve none.
    Ingresses = 10,
    /// The level of NetworkPolicies: older agents would leave pods open.
    NetworkPolicies = 10,
    /// From this level on, controllers accept `Usage` messages.
    UsageReports = 10,
    /// From this level on, every member has the port of the Kubernetes API.
    KubernetesPort = 10,
    /// The level of preemption.
    Preemption = 11,
    /// The level of ephemeral containers: older agents start none.
    EphemeralContainers = 11,
    /// From this level on, a pod that names a service account gets a token unless `automountServiceAccountToken` is false.
    NamedAccountTokens = 11,
    /// From this level on, the built-in controller serves Ingresses that name a well-known third-party class with no IngressClass object.
    ThirdPartyIngressClasses = 11,
    /// The level of patterns in Ingress paths: older agents treat them as plain paths.
    IngressPathPatterns = 11,
    /// The level of `loadBalancerSourceRanges`: older agents would admit all clients.
    SourceRanges = 11,
    /// The level of encryption between nodes, and of its fields in a node's status.
    Encryption = 11,
    /// The level at which a failed Job's pods are terminated but kept: older agents would keep them running.
    KeepTerminatedJobPods = 11,
    /// The level of enforced volume sizes.
    VolumeSizeLimits = 11,
    /// The level of NFS volumes: older agents would mount an empty directory instead.
    NfsVolumes = 11,
    /// From this level on, a node under memory, disk or PID pressure accepts no new pods.
    Pressure = 12,
    /// The level of in-place pod resize: older agents would keep a container's initial resources.
    Resize = 12,
    /// The level of CRDs with CEL rules: older members would accept objects that violate them.
    CelRules = 12,
    /// The level of images in a node's status.
    NodeImages = 14,
    /// The level of pods that are bound at creation.
    BindAtCreation = 15,
    /// From this level on, nodes report the claims of volumes from before a restore, and those claims are reattached.
    VolumeReattachment = 16,
    /// From this level on every controller enforces Pod Security labels.
    PodSecurity = 16,
    /// From this level on no controller serves an Ingress whose annotations it cannot enforce, so other classes may use any annotation.
    IngressFeaturesByClass = 16,
    /// The level of configurable WireGuard ports: older agents always use the default ports.
    EncryptionPorts = 16,
    /// The level of CRDs with Unicode classes in patterns or newer CEL functions: older members would skip those patterns and rules.
    ExtendedValidation = 16,
    /// From this level on, `metadata.generation` rises when the deletion of an object begins.
    GenerationOnDeletion = 16,
    /// From this level on a node's status has its certificate's expiry time, and a node's revocation outlasts the renewal window.
    ExpiredCertificates = 16,
    /// From this level on, objects have `managedFields`, which replace the last applied configurations.
    ManagedFields = 17,
    /// From this level on, an object that a client wrote keeps its `generateName`.
    StoredGenerateName = 17,
    /// From this level on, clients write the status of every kind, and the cluster's own status updates preserve their conditions.
    WritableStatus = 17,
    /// From this level on, users write ReplicaSets and ControllerRevisions, and external provisioners provide volumes.
    OtherControllers = 17,
    /// The level of the compatibility mode, and of the token volume that new pods get in that mode or through a binding.
    CompatibilityMode = 17,
    /// From this level on, the `kubernetes` Service and each namespace's `kube-root-ca.crt` ConfigMap are stored objects.
    ApiAccessObjects = 17,
    /// The level of ServiceAccount tokens with a public-key signature, and of token Secrets: older members reject such tokens.
    SignedTokens = 17,
    /// From this level on, a stored custom resource may record its version, and a write that changes that version replaces its status.
    ConversionWebhooks = 17,
    /// From this level on, Kubernetes requests need exactly Kubernetes' RBAC verbs, and clusters have its `system:*` roles.
    KubernetesVerbs = 17,
    /// From this level on, every member removes an Event that another member has deleted.
    EventDeletion = 17,
    /// From this level on, some kinds without a status have a `metadata.generation`, as in Kubernetes.
    GenerationWithoutStatus = 17,
    /// The level of the tunnel, and of APIServices with the objects that the leader creates for them.
    AggregatedApis = 17,
    /// From this level on, a LoadBalancer Service whose port is in use is accepted and stays pending.
    PendingLoadBalancers = 18,
    /// From this level on, a PodDisruptionBudget may have no bounds, and a HorizontalPodAutoscaler may scale a custom resource.
    RelaxedPolicyKinds = 18,
    /// From this level on, a foreground deletion waits only for dependents with `blockOwnerDeletion`.
    BlockOwnerDeletion = 18,
    /// The level of the kubelet's metrics endpoints, and of their port in a node's status.
    KubeletMetrics = 18,
    /// The level of isolation findings, learned seccomp profiles, and the pod annotations for the pids limit and the seccomp listener.
    IsolationDiagnosis = 18,
    /// From this level on, `metadata.generation` also rises with the spellings of a spec and with the annotations of a Deployment, and no longer
    /// with the deletion of a CRD.
    GenerationAsInKubernetes = 18,
    /// From this level on, the StorageClass `local-path` is implied instead of stored.
    ImpliedStorageClass = 18,
    /// From this level on, the deletion of a namespace can have a grace period.
    NamespaceGracePeriod = 18,
    /// From this level on, controllers accept `DescribeResponse.pulls`.
    PullProgress = 18,
    /// The level of request filters and canaries on Ingresses, and of the proxy's settings on the built-in IngressClass.
    IngressFilters = 19,
    /// The level of AddressPools and of `healthCheckNodePort`: older agents announce no address.
    AddressPools = 19,
    /// The level of the `RouteMetrics` call, which members relay to each other.
    RouteMetrics = 19,
    /// The level of the Gateway API: older agents serve no Gateway.
    GatewayApi = 19,
    /// The level of automatic HTTPS: older agents answer no ACME challenge.
    AutomaticHttps = 19,
    /// From this level on, pods use the copies of ConfigMaps and Secrets that their template lists, and a change of a ConfigMap or Secret
    /// raises the generation of the workloads that copy it.
    ConfigRollouts = 20,
    /// The level of the annotations that control rollouts, of `status.rollout`, and of the agents' request counts for canaries.
    ManagedRollouts = 20,
    /// The level of volume backups, restores and moves: older agents know none of their calls.
    VolumeOperations = 20,
    /// From this level on, volumes and their snapshots record their lineage, and backups are verified.
    VolumeLineage = 21,
    /// From this level on, a released volume is deleted when its reclaim policy changes to `Delete`.
    LateReclaim = 21,
    /// From this level on, configuration rollouts leave a workload's template unchanged, and a rollout's status records trusted revisions and
    /// rotated Secrets.
    RolloutsInStatus = 21,
    /// From this level on, the pods of a Job with `backoffLimitPerIndex` have an annotation with the failures of their index.
    JobIndexFailureCount = 21,
    /// From this level on, a renamed PersistentVolume is always found by its uid.
    RenamedUids = 21,
    /// From this level on, the state stores the owner of each host.
    HostOwners = 21,
    /// From this level on, the headless label, or that of Kubernetes' own controller, can exclude an EndpointSlice from its Service.
    IgnoredSlices = 21,
    /// From this level on, an agent keeps reporting a pool address that it cannot announce after the address has moved.
    AddressOutages = 21,
    /// From this level on, an object may be created before the objects that it names, as in Kubernetes.
    AnyCreationOrder = 21,
    /// A cluster or backup that reaches this level directly from below [`Self::KubernetesVerbs`] marks its roles, which then keep their meaning.
    LegacyVerbs = 21,
    /// From this level on, the conditions about faults of a node's host affect scheduling, and a report without them removes them.
    NodeProblems = 21,
    /// From this level on, a pod with a volume that cannot be idmapped may fall back to the host's user namespace.
    HostUsersFallback = 21,
    /// From this level on, the node lease can change, and an agent reads its duration from each heartbeat reply.
    LeaseChanges = 21,
    /// The level of the kinds that are only stored: those of Dynamic Resource Allocation and flow control, ServiceCIDR and IPAddress.
    InactiveKinds = 21,
    /// From this level on, a bound PersistentVolumeClaim has the annotation `pv.kubernetes.io/bind-completed`.
    BindCompleted = 21,
    /// From this level on, the `out-of-service` taint removes the pods of a lost node.
    OutOfServiceTaint = 21,
    /// From this level on, a volume whose `claimRef` names a claim matches it regardless of the claim's class and selector.
    PreboundVolumes = 21,
    /// From this level on, a pod with pod-level resources can be resized.
    PodLevelResize = 21,
    /// From this level on, an init container that is not a sidecar can be resized.
    InitContainerResize = 21,
    /// From this level on, Deployments and ReplicaSets count their terminating pods.
    TerminatingReplicas = 21,
    /// From this level on, a preempted pod's condition has the uid of a preemptor in another namespace, and not its name.
    PreemptorUid = 21,
    /// Agents serve CSI drivers and device plugins.
    NodePlugins = 21,
    /// From this level on, a regular container may have its own `restartPolicy`: older agents ignore it.
    ContainerRestartPolicy = 21,
    /// From this level on, claims, volumes and VolumeAttributesClasses show their deletion protection as a finalizer.
    ProtectionFinalizers = 21,
    /// The level of a Service's `service-proxy-name` label and of its topology mode `Auto`.
    ServiceRouting = 21,
}
