# Tests for alerts.yaml: `promtool test rules alerts.test.yaml`. Each test compares all alerts that fire at a time, so it also fails if
# an unrelated alert fires. Samples are one minute apart.
rule_files: [alerts.yaml]
tests:
  - name: a busy cluster with one failover raises no alert
    interval: 1m
    input_series:
      - {series: 'bulkhead_raft_leads{instance="c1"}', values: 1x9 0x20}
      - {series: 'bulkhead_raft_leads{instance="c2"}', values: 0x10 1x19}
      - {series: 'bulkhead_raft_members{instance="c1"}', values: 2x30}
      - {series: 'bulkhead_raft_members{instance="c2"}', values: 2x30}
      - {series: 'bulkhead_raft_term{instance="c1"}', values: 1x9 2x20}
      - {series: 'bulkhead_raft_applied_index{instance="c1"}', values: 50000+50000x30}
      - {series: 'bulkhead_raft_applied_index{instance="c2"}', values: 0+50000x30}
      - {series: 'bulkhead_leases_lost{instance="c1"}', values: 0x9 1x20}
      - {series: 'bulkhead_leases_lost{instance="c2"}', values: 0x30}
      - {series: 'bulkhead_disk_free_bytes{instance="c1"}', values: 2000000000x30}
      - {series: 'bulkhead_api_requests_total{instance="c1", code="NotFound"}', values: 0+100x30}
      - {series: 'bulkhead_api_requests_total{instance="c1", code="Unavailable"}', values: 0+1x30}
      - {series: 'bulkhead_raft_log_write_duration_seconds_bucket{instance="c1", le="0.05"}', values: 0+100x30}
      - {series: 'bulkhead_raft_log_write_duration_seconds_bucket{instance="c1", le="+Inf"}', values: 0+100x30}
      - {series: 'bulkhead_agent_session_connected{instance="n1"}', values: 1x9 0 1x19}
      - {series: 'bulkhead_agent_sessions_total{instance="n1"}', values: 1x9 2x20}
      - {series: 'bulkhead_agent_connections{instance="n1"}', values: 5x30}
      - {series: 'bulkhead_agent_connections_max{instance="n1"}', values: 0x30}
    promql_expr_test:
      - expr: &firing 'count by (alertname, instance) (ALERTS{alertstate="firing"})'
        eval_time: 10m
        exp_samples: []
      - expr: *firing
        eval_time: 11m
        exp_samples: []
      - expr: *firing
        eval_time: 20m
        exp_samples: []
      - expr: *firing
        eval_time: 30m
        exp_samples: []
  - name: missing metrics are reported
    interval: 1m
    input_series:
      - {series: 'bulkhead_agent_network_up{instance="n1"}', values: 1x30}
    promql_expr_test:
      - expr: *firing
        eval_time: 4m
        exp_samples: []
      - expr: *firing
        eval_time: 6m
        exp_samples:
          - {labels: '{alertname="BulkheadMetricsMissing"}', value: 1}
  - name: the last of three controllers has no quorum
    interval: 1m
    input_series:
      - {series: 'bulkhead_raft_leads{instance="c1"}', values: 0x30}
      - {series: 'bulkhead_raft_members{instance="c1"}', values: 3x30}
      - {series: 'bulkhead_raft_term{instance="c1"}', values: 1x9 2+1x20}
    promql_expr_test:
      - expr: *firing
        eval_time: 2m
        exp_samples:
          - {labels: '{alertname="BulkheadNoLeader"}', value: 1}
      - expr: *firing
        eval_time: 6m
        exp_samples:
          - {labels: '{alertname="BulkheadNoLeader"}', value: 1}
          - {labels: '{alertname="BulkheadControllerDown"}', value: 1}
      - expr: *firing
        eval_time: 15m
        exp_samples:
          - {labels: '{alertname="BulkheadNoLeader"}', value: 1}
          - {labels: '{alertname="BulkheadControllerDown"}', value: 1}
          - {labels: '{alertname="BulkheadFrequentElections"}', value: 1}
  - name: a follower stops applying the log
    interval: 1m
    input_series:
      - {series: 'bulkhead_raft_leads{instance="c1"}', values: 1x30}
      - {series: 'bulkhead_raft_applied_index{instance="c1"}', values: 0+10x30}
      - {series: 'bulkhead_raft_applied_index{instance="c2"}', values: 0x30}
    promql_expr_test:
      - expr: *firing
        eval_time: 6m
        exp_samples: []
      - expr: *firing
        eval_time: 9m
        exp_samples:
          - {labels: '{alertname="BulkheadControllerLagging", instance="c2"}', value: 1}
  - name: a disk is slow and fills up
    interval: 1m
    input_series:
      - {series: 'bulkhead_raft_leads{instance="c1"}', values: 1x30}
      - {series: 'bulkhead_raft_log_write_duration_seconds_bucket{instance="c1", le="0.1"}', values: 0+10x30}
      - {series: 'bulkhead_raft_log_write_duration_seconds_bucket{instance="c1", le="1"}', values: 0+100x30}
      - {series: 'bulkhead_raft_log_write_duration_seconds_bucket{instance="c1", le="+Inf"}', values: 0+100x30}
      - {series: 'bulkhead_disk_free_bytes{instance="c1"}', values: 500000000x30}
      - {series: 'bulkhead_disk_nearly_full{instance="c1"}', values: 0x14 1x15}
      - {series: 'bulkhead_audit_lines_lost_total{instance="c1"}', values: 0x14 7x15}
    promql_expr_test:
      - expr: *firing
        eval_time: 4m
        exp_samples: []
      - expr: *firing
        eval_time: 6m
        exp_samples:
          - {labels: '{alertname="BulkheadDiskSpaceLow", instance="c1"}', value: 1}
      - expr: *firing
        eval_time: 17m
        exp_samples:
          - {labels: '{alertname="BulkheadDiskSpaceLow", instance="c1"}', value: 1}
          - {labels: '{alertname="BulkheadSlowDisk", instance="c1"}', value: 1}
          - {labels: '{alertname="BulkheadDiskFull", instance="c1"}', value: 1}
          - {labels: '{alertname="BulkheadAuditLogIncomplete", instance="c1"}', value: 1}
  - name: a tenth of the requests fail
    interval: 1m
    input_series:
      - {series: 'bulkhead_raft_leads{instance="c1"}', values: 1x30}
      - {series: 'bulkhead_api_requests_total{instance="c1", code="Ok"}', values: 0+90x30}
      - {series: 'bulkhead_api_requests_total{instance="c1", code="Internal"}', values: 0+10x30}
    promql_expr_test:
      - expr: *firing
        eval_time: 9m
        exp_samples: []
      - expr: *firing
        eval_time: 12m
        exp_samples:
          - {labels: '{alertname="BulkheadApiErrors", instance="c1"}', value: 1}
  - name: a node is lost and its pods fit nowhere
    interval: 1m
    input_series:
      - {series: 'bulkhead_raft_leads{instance="c1"}', values: 1x30}
      - {series: 'bulkhead_leases_lost{instance="c1"}', values: 1x30}
      - {series: 'bulkhead_pods_unplaced{instance="c1"}', values: 4x30}
      - {series: 'bulkhead_agent_session_connected{instance="n1"}', values: 0x30}
    promql_expr_test:
      - expr: *firing
        eval_time: 3m
        exp_samples:
          - {labels: '{alertname="BulkheadAgentDisconnected", instance="n1"}', value: 1}
      - expr: *firing
        eval_time: 16m
        exp_samples:
          - {labels: '{alertname="BulkheadAgentDisconnected", instance="n1"}', value: 1}
          - {labels: '{alertname="BulkheadNodeLost"}', value: 1}
          - {labels: '{alertname="BulkheadPodsUnschedulable"}', value: 1}
  - name: a scheduled volume backup has failed
    interval: 1m
    input_series:
      - {series: 'bulkhead_raft_leads{instance="c1"}', values: 1x30}
      - {series: 'bulkhead_backup_repositories_failing{instance="c1"}', values: 1x30}
      - {series: 'bulkhead_backup_claims_unverified{instance="c1"}', values: 1x30}
    promql_expr_test:
      - expr: *firing
        eval_time: 16m
        exp_samples:
          - {labels: '{alertname="BulkheadVolumeBackupFailing"}', value: 1}
          - {labels: '{alertname="BulkheadVolumeBackupUnverified"}', value: 1}
  - name: a node has network problems
    interval: 1m
    input_series:
      - {series: 'bulkhead_raft_leads{instance="c1"}', values: 1x30}
      - {series: 'bulkhead_agent_sessions_total{instance="n1"}', values: 0+1x30}
      - {series: 'bulkhead_agent_network_up{instance="n1"}', values: 0x30}
      - {series: 'bulkhead_agent_connections{instance="n1"}', values: 95x30}
      - {series: 'bulkhead_agent_connections_max{instance="n1"}', values: 100x30}
    promql_expr_test:
      - expr: *firing
        eval_time: 3m
        exp_samples: []
      - expr: *firing
        eval_time: 10m
        exp_samples:
          - {labels: '{alertname="BulkheadAgentReconnecting", instance="n1"}', value: 1}
          - {labels: '{alertname="BulkheadPodNetworkDown", instance="n1"}', value: 1}
          - {labels: '{alertname="BulkheadConntrackNearlyFull", instance="n1"}', value: 1}
