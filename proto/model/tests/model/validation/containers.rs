//! Test cases for container validation.

/// Each case has container fields and the only expected error: its path relative to the container, and the start of its message.
pub(crate) const INVALID_CONTAINERS: &[(&str, &str, &str)] = &[
    (
        "ports: [{containerPort: 0}]",
        "ports[0].containerPort",
        "is required",
    ),
    (
        "ports: [{containerPort: 70000}]",
        "ports[0].containerPort",
        "must be from 1 to 65535, is 70000",
    ),
    (
        "ports: [{containerPort: 80, name: HTTP}]",
        "ports[0].name",
        "`HTTP` is not a valid port name",
    ),
    (
        "ports: [{containerPort: 80, name: a}, {containerPort: 81, name: a}]",
        "ports[1].name",
        "`a` is the name of another port too",
    ),
    (
        "ports: [{containerPort: 80, protocol: tcp}]",
        "ports[0].protocol",
        "must be TCP, UDP or SCTP, is `tcp`; did you mean `TCP`?",
    ),
    (
        "ports: [{containerPort: 80, hostPort: 8080}, {containerPort: 81, hostPort: 8080}]",
        "ports[1].hostPort",
        "8080/TCP is taken by spec.containers[0].ports[0].hostPort",
    ),
    (
        "ports: [{containerPort: 80, hostIP: here}]",
        "ports[0].hostIP",
        "`here` is not an IPv4 address",
    ),
    (
        "ports: [{containerPort: 80, hostIP: \"::1\"}]",
        "ports[0].hostIP",
        "`::1` is not an IPv4 address",
    ),
    (
        "env: [{name: A=B}]",
        "env[0].name",
        "`A=B` is not a valid variable name",
    ),
    ("env: [{value: x}]", "env[0].name", "is required"),
    (
        "lifecycle: {stopSignal: SIGRTMIN+16}",
        "lifecycle.stopSignal",
        "must be the name of a signal, as SIGTERM or SIGRTMIN+3, is `SIGRTMIN+16`",
    ),
    (
        "env: [{name: A, value: x, valueFrom: {fieldRef: {fieldPath: metadata.name}}}]",
        "env[0].valueFrom",
        "value and valueFrom exclude each other",
    ),
    (
        "env: [{name: A, valueFrom: {}}]",
        "env[0].valueFrom",
        "one of configMapKeyRef, secretKeyRef, fileKeyRef, fieldRef and resourceFieldRef is required",
    ),
    (
        "env: [{name: A, valueFrom: {fieldRef: {fieldPath: metadata.nam}}}]",
        "env[0].valueFrom.fieldRef.fieldPath",
        "must be metadata.name",
    ),
    (
        "env: [{name: A, valueFrom: {configMapKeyRef: {name: m}}}]",
        "env[0].valueFrom.configMapKeyRef.key",
        "is required",
    ),
    (
        "resources: {limits: {cpu: -1}}",
        "resources.limits[cpu]",
        "must not be negative",
    ),
    (
        "resources: {limits: {cpu: 1}, requests: {cpu: 2}}",
        "resources.requests[cpu]",
        "2 is more than the limit 1",
    ),
    (
        "resources: {limits: {memory: 512}}",
        "resources.limits[memory]",
        "512 is less than a page of memory; write a unit, as 512Mi",
    ),
    (
        "resources: {limits: {hugepages-2Mi: 3Mi}}",
        "resources.limits[hugepages-2Mi]",
        "must be whole pages: a multiple of 2Mi",
    ),
    (
        "resources: {limits: {memry: 1Gi}}",
        "resources.limits[memry]",
        "unknown resource; did you mean `memory`?",
    ),
    (
        "resources: {requests: {bulkhead.io/read-bps: 1M}}",
        "resources.requests[bulkhead.io/read-bps]",
        "can be a limit only",
    ),
    (
        "resources: {limits: {bulkhead.io/read-bps: 0}}",
        "resources.limits[bulkhead.io/read-bps]",
        "must be a whole number above 0",
    ),
    (
        "livenessProbe: {}",
        "livenessProbe",
        "one of exec, httpGet, tcpSocket and grpc is required",
    ),
    (
        "livenessProbe: {exec: {command: [a]}, tcpSocket: {port: 1}}",
        "livenessProbe",
        "exec and tcpSocket exclude each other",
    ),
    (
        "livenessProbe: {tcpSocket: {port: 1}, successThreshold: 2}",
        "livenessProbe.successThreshold",
        "must be 1",
    ),
    (
        "readinessProbe: {tcpSocket: {port: 1}, terminationGracePeriodSeconds: 2}",
        "readinessProbe.terminationGracePeriodSeconds",
        "a readiness probe never terminates a container",
    ),
    (
        "readinessProbe: {httpGet: {port: web}}",
        "readinessProbe.httpGet.port",
        "the container has no port named `web`",
    ),
    (
        "readinessProbe: {httpGet: {port: 0}}",
        "readinessProbe.httpGet.port",
        "must be from 1 to 65535, is 0",
    ),
    (
        "readinessProbe: {httpGet: {port: 80, scheme: https}}",
        "readinessProbe.httpGet.scheme",
        "must be HTTP or HTTPS, is `https`; did you mean `HTTPS`?",
    ),
    (
        "readinessProbe: {grpc: {port: 70000}}",
        "readinessProbe.grpc.port",
        "must be from 1 to 65535, is 70000",
    ),
    (
        "lifecycle: {preStop: {}}",
        "lifecycle.preStop",
        "one of exec, httpGet and sleep is required",
    ),
    (
        "lifecycle: {postStart: {exec: {command: []}}}",
        "lifecycle.postStart.exec.command",
        "is required",
    ),
    (
        "lifecycle: {preStop: {httpGet: {port: web}}}",
        "lifecycle.preStop.httpGet.port",
        "the container has no port named `web`",
    ),
    (
        "lifecycle: {preStop: {sleep: {seconds: 31}}}",
        "lifecycle.preStop.sleep.seconds",
        "must be from 0 to the 30 s of the pod's grace period, is 31",
    ),
    (
        "readinessProbe: {exec: {}}",
        "readinessProbe.exec.command",
        "is required",
    ),
    (
        "readinessProbe: {tcpSocket: {port: 80}, periodSeconds: -1}",
        "readinessProbe.periodSeconds",
        "must be at least 1, is -1",
    ),
    (
        "volumeMounts: [{name: v, mountPath: /v}]",
        "volumeMounts[0].name",
        "the pod has no volume `v`",
    ),
    (
        "imagePullPolicy: Sometimes",
        "imagePullPolicy",
        "must be Always, IfNotPresent or Never",
    ),
    ("workingDir: here", "workingDir", "must be an absolute path"),
    (
        "securityContext: {capabilities: {add: [SYS_ADMN]}}",
        "securityContext.capabilities.add[0]",
        "`SYS_ADMN` is not a capability of Linux; did you mean `SYS_ADMIN`?",
    ),
    (
        "securityContext: {privileged: true, allowPrivilegeEscalation: false}",
        "securityContext.allowPrivilegeEscalation",
        "must not be false with privileged: true",
    ),
    (
        "securityContext: {capabilities: {add: [CAP_SYS_ADMIN]}, allowPrivilegeEscalation: false}",
        "securityContext.allowPrivilegeEscalation",
        "must not be false with the capability CAP_SYS_ADMIN",
    ),
    (
        "securityContext: {procMount: Masked}",
        "securityContext.procMount",
        "must be Default or Unmasked",
    ),
    (
        "securityContext: {seccompProfile: {type: Localhost}}",
        "securityContext.seccompProfile.localhostProfile",
        "is required with type: Localhost",
    ),
    (
        "securityContext: {seccompProfile: {type: Localhost, localhostProfile: ../a}}",
        "securityContext.seccompProfile.localhostProfile",
        "must be a relative path without `..`",
    ),
    (
        "securityContext: {seccompProfile: {type: RuntimeDefault, localhostProfile: a}}",
        "securityContext.seccompProfile.localhostProfile",
        "is for type: Localhost only",
    ),
];
