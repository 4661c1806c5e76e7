# The alerts that most clusters of etcd have: the names, metrics and lower thresholds of etcd's mixin, for one cluster.
# Left out are those that need hours of data, a store of 100 MB, or --metrics=extensive.
groups:
  - name: usual
    rules:
      - alert: etcdMembersDown
        expr: min(up) == 0 or max(sum by (To) (rate(etcd_network_peer_sent_failures_total[2m]))) > 0.01
        for: 20m
      - alert: etcdInsufficientMembers
        expr: 2 * sum(up) <= count(up)
        for: 3m
      - alert: etcdNoLeader
        expr: etcd_server_has_leader < 1
        for: 1m
      - alert: etcdHighNumberOfLeaderChanges
        expr: max(increase(etcd_server_leader_changes_seen_total[15m])) >= 4
        for: 5m
      - alert: etcdHighNumberOfFailedGRPCRequests
        expr: >-
          sum by (instance, grpc_method) (rate(grpc_server_handled_total{
          grpc_code=~"DataLoss|DeadlineExceeded|FailedPrecondition|Internal|ResourceExhausted|Unavailable|Unknown"}[5m]))
          > 0.01 * sum by (instance, grpc_method) (rate(grpc_server_handled_total[5m]))
        for: 10m
      - alert: etcdMemberCommunicationSlow
        expr: 0.15 < histogram_quantile(0.99, rate(etcd_network_peer_round_trip_time_seconds_bucket[5m]))
        for: 10m
      # The mixin's window is 15 minutes. A play would fill so little of it that no rate could reach the threshold.
      - alert: etcdHighNumberOfFailedProposals
        expr: 5 < rate(etcd_server_proposals_failed_total[10s])
        for: 15m
      - alert: etcdHighFsyncDurations
        expr: 0.5 < histogram_quantile(0.99, rate(etcd_disk_wal_fsync_duration_seconds_bucket[5m]))
        for: 10m
      - alert: etcdHighCommitDurations
        expr: 0.25 < histogram_quantile(0.99, rate(etcd_disk_backend_commit_duration_seconds_bucket[5m]))
        for: 10m
      - alert: etcdDatabaseQuotaLowSpace
        expr: etcd_mvcc_db_total_size_in_bytes > 0.95 * etcd_server_quota_backend_bytes
        for: 10m
