# Prometheus alert rules for one Bulkhead cluster. They do not depend on job names. docs/reference/metrics.md lists the alerts.
# After changing a rule, run `promtool test rules alerts.test.yaml`.
groups:
  - name: bulkhead-controllers
    rules:
      - alert: BulkheadMetricsMissing
        expr: absent(bulkhead_raft_leads)
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: Prometheus receives no metrics from any controller.
          description: All controllers are down, or the scrape configuration is wrong. The other controller alerts cannot fire.
      - alert: BulkheadNoLeader
        expr: max(bulkhead_raft_leads) == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: The cluster has no leader.
          description: Writes fail and no pod is rescheduled. Start a quorum of the controllers.
      - alert: BulkheadControllerDown
        expr: max(bulkhead_raft_members) - count(bulkhead_raft_members) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Controllers without metrics: {{ $value }}."
          description: Another failure may cost the quorum. Run `ctl cluster members`.
      - alert: BulkheadFrequentElections
        expr: max(changes(bulkhead_raft_term[15m])) > 3
        labels: {severity: warning}
        annotations:
          summary: Leader elections repeat.
          description: Check the network between the controllers, and the latency of their disks.
      - alert: BulkheadControllerLagging
        # Members are scraped at different times, so a member is compared with the cluster's position of two minutes ago.
        expr: bulkhead_raft_applied_index < scalar(max(bulkhead_raft_applied_index offset 2m))
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is more than two minutes behind the Raft log."
          description: Check its disk, and its connection to the leader.
      - alert: BulkheadSlowDisk
        expr: histogram_quantile(0.99, rate(bulkhead_raft_log_write_duration_seconds_bucket[5m])) > 0.1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Raft log writes on {{ $labels.instance }} are slow."
          description: The 99th percentile is above 100 ms, which delays every write. Give the controller a faster or dedicated disk.
      - alert: BulkheadDiskSpaceLow
        expr: bulkhead_disk_free_bytes < 1024 * 1024 * 1024
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has less than 1 GiB of free disk space."
          description: Free space before the controller starts to reject writes.
      - alert: BulkheadDiskFull
        expr: bulkhead_disk_nearly_full == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} rejects writes because its disk is nearly full."
          description: Free space on the disk of the controller's data directory.
      - alert: BulkheadApiErrors
        expr: >
          sum by (instance) (rate(bulkhead_api_requests_total{code=~"Internal|Unavailable|ResourceExhausted"}[5m]))
          / sum by (instance) (rate(bulkhead_api_requests_total[5m])) > 0.05
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value | humanizePercentage }} of the API requests to {{ $labels.instance }} fail."
          description: The dashboard shows the failing calls. Read the controller's log.
      - alert: BulkheadAuditLogIncomplete
        expr: increase(bulkhead_audit_lines_lost_total[15m]) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} failed to write lines of its audit log."
          description: Check the disk of the controller's data directory.
  - name: bulkhead-nodes
    rules:
      - alert: BulkheadNodeLost
        expr: max(bulkhead_leases_lost and bulkhead_raft_leads == 1) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Nodes that send no heartbeats: {{ $value }}."
          description: Run `ctl get nodes`. Delete a node that will not return.
      - alert: BulkheadPodsUnschedulable
        expr: max(bulkhead_pods_unplaced and bulkhead_raft_leads == 1) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "Pods that fit on no node: {{ $value }}."
          description: Run `ctl why` on a pending pod.
      - alert: BulkheadVolumeBackupFailing
        expr: max(bulkhead_backup_repositories_failing and bulkhead_raft_leads == 1) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "BackupRepositories with a failed, overdue or damaged backup: {{ $value }}."
          description: Run `ctl get backuprepositories -A -o wide`.
      - alert: BulkheadVolumeBackupUnverified
        expr: max(bulkhead_backup_claims_unverified and bulkhead_raft_leads == 1) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "Claims whose newest snapshot is not verified: {{ $value }}."
          description: Run `ctl get volumerestores -A -o wide`, and `ctl volume verify` on the claims.
      - alert: BulkheadAgentDisconnected
        expr: bulkhead_agent_session_connected == 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "The agent on {{ $labels.instance }} has no session with a controller."
          description: Check its route to the controllers, and its certificate.
      - alert: BulkheadAgentReconnecting
        expr: increase(bulkhead_agent_sessions_total[15m]) > 5
        labels: {severity: warning}
        annotations:
          summary: "The agent on {{ $labels.instance }} reconnects repeatedly."
          description: Check the network between the node and the controllers.
      - alert: BulkheadPodNetworkDown
        expr: bulkhead_agent_network_up == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The pod network on {{ $labels.instance }} is not set up."
          description: Pods cannot start there. Read the agent's log.
      - alert: BulkheadConntrackNearlyFull
        # The size is 0 while the kernel module is not loaded.
        expr: bulkhead_agent_connections / (bulkhead_agent_connections_max > 0) > 0.9
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The conntrack table on {{ $labels.instance }} is {{ $value | humanizePercentage }} full."
          description: A full table drops new connections. Raise net.netfilter.nf_conntrack_max.
