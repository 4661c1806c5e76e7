# Tests for alerts.yaml. Run them with `promtool test rules alerts.test.yaml`. Each test checks the full set of alerts
# that are firing at a given time.
rule_files: [alerts.yaml]
evaluation_interval: 1m

tests:
  - name: a healthy cluster is silent
    interval: 1m
    input_series:
      - {series: 'up{job="etcd", instance="a"}', values: 1x120}
      - {series: 'up{job="etcd", instance="b"}', values: 1x120}
      - {series: 'up{job="etcd", instance="c"}', values: 1x120}
      - {series: 'etcd_server_has_leader{job="etcd", instance="a"}', values: 1x120}
      # The first leader that a member sees after startup also counts as a leader change.
      - {series: 'etcd_server_leader_changes_seen_total{job="etcd", instance="a"}', values: 1x60 2x60}
      - {series: 'etcd_disk_wal_fsync_duration_seconds_bucket{job="etcd", instance="a", le="0.064"}', values: 0+99x120}
      - {series: 'etcd_disk_wal_fsync_duration_seconds_bucket{job="etcd", instance="a", le="+Inf"}', values: 0+99x120}
      - {series: 'etcd_server_quota_backend_bytes{job="etcd", instance="a"}', values: 1000x120}
      - {series: 'etched_quota_used_bytes{job="etcd", instance="a"}', values: 700x120}
      # etched's database file may be larger than the quota.
      - {series: 'etcd_mvcc_db_total_size_in_bytes{job="etcd", instance="a"}', values: 1500x120}
      - {series: 'etched_disk_available_bytes{job="etcd", instance="a"}', values: 20e9x120}
      - {series: 'etched_certificate_expiry_timestamp_seconds{job="etcd", instance="a", port="client"}', values: 2592000x120}
      - series: >-
          grpc_server_handled_total{job="etcd", instance="a", grpc_type="unary", grpc_service="etcdserverpb.KV",
          grpc_method="Put", grpc_code="OK"}
        values: 0+600x120
      - series: >-
          grpc_server_handled_total{job="etcd", instance="a", grpc_type="unary", grpc_service="etcdserverpb.KV",
          grpc_method="Put", grpc_code="Unavailable"}
        values: 0+6x120
      # Client errors, and watches whose client has disconnected, do not count as failures.
      - series: >-
          grpc_server_handled_total{job="etcd", instance="a", grpc_type="unary", grpc_service="etcdserverpb.KV",
          grpc_method="Put", grpc_code="InvalidArgument"}
        values: 0+600x120
      - series: >-
          grpc_server_handled_total{job="etcd", instance="a", grpc_type="bidi_stream", grpc_service="etcdserverpb.Watch",
          grpc_method="Watch", grpc_code="Unavailable"}
        values: 0+600x120
    promql_expr_test:
      - {expr: ALERTS, eval_time: 30m, exp_samples: []}
      - {expr: ALERTS, eval_time: 2h, exp_samples: []}

  - name: one of three members stops, then a second one
    interval: 1m
    input_series:
      - {series: 'up{job="etcd", instance="a"}', values: 1x60}
      - {series: 'up{job="etcd", instance="b"}', values: 1x10 0x49}
      - {series: 'up{job="etcd", instance="c"}', values: 1x30 0x29}
      - {series: 'etcd_server_has_leader{job="etcd", instance="a"}', values: 1x30 0x29}
    alert_rule_test:
      - alertname: EtcdMemberDown
        eval_time: 20m
        exp_alerts:
          - exp_labels: {severity: warning, job: etcd, instance: b}
            exp_annotations:
              summary: Member b is unreachable.
              description: >-
                A three-member cluster keeps working without this member, but loses quorum if another one fails. Start
                the member, or replace it if its disk is lost.
              runbook: docs/TROUBLESHOOTING.md#a-member-does-not-answer
    promql_expr_test:
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 14m, exp_samples: []}
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples: [{labels: '{alertname="EtcdMemberDown"}', value: 1}]
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 40m
        exp_samples:
          - {labels: '{alertname="EtcdDown"}', value: 1}
          - {labels: '{alertname="EtcdMemberDown"}', value: 2}
          - {labels: '{alertname="EtcdNoLeader"}', value: 1}

  - name: pods of two members of five are never started, then a third one ends and is not replaced
    interval: 1m
    input_series:
      - {series: 'up{job="etcd", instance="a"}', values: 1x60}
      - {series: 'up{job="etcd", instance="b"}', values: 1x60}
      - {series: 'up{job="etcd", instance="c"}', values: 1x30 _x29}
      - {series: 'etcd_network_known_peers{job="etcd", instance="a", Local="1", Remote="1"}', values: 1x60}
      - {series: 'etcd_network_known_peers{job="etcd", instance="a", Local="1", Remote="2"}', values: 1x60}
      - {series: 'etcd_network_known_peers{job="etcd", instance="a", Local="1", Remote="3"}', values: 1x60}
      - {series: 'etcd_network_known_peers{job="etcd", instance="a", Local="1", Remote="4"}', values: 1x60}
      - {series: 'etcd_network_known_peers{job="etcd", instance="a", Local="1", Remote="5"}', values: 1x60}
      # A member that was removed.
      - {series: 'etcd_network_known_peers{job="etcd", instance="a", Local="1", Remote="6"}', values: 0x60}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples: [{labels: '{alertname="EtcdMemberMissing"}', value: 1}]
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 50m
        exp_samples:
          - {labels: '{alertname="EtcdDown"}', value: 1}
          - {labels: '{alertname="EtcdMemberMissing"}', value: 1}

  - name: a learner that has not started is no outage while the leader commits
    interval: 1m
    input_series:
      - {series: 'up{job="etcd", instance="a"}', values: 1x60}
      - {series: 'up{job="etcd", instance="learner"}', values: 0x60}
      - {series: 'etcd_server_is_leader{job="etcd", instance="a"}', values: 1x60}
      - {series: 'etcd_server_proposals_committed_total{job="etcd", instance="a"}', values: 0+1x30 30x29}
      # The leader of another cluster does not count.
      - {series: 'etcd_server_is_leader{job="etcd-events", instance="b"}', values: 1x60}
      - {series: 'etcd_server_proposals_committed_total{job="etcd-events", instance="b"}', values: 0+1x60}
    promql_expr_test:
      - {expr: 'ALERTS{alertname="EtcdDown"}', eval_time: 20m, exp_samples: []}
      - expr: count by (job) (ALERTS{alertname="EtcdDown", alertstate="firing"})
        eval_time: 34m
        exp_samples: [{labels: '{job="etcd"}', value: 1}]

  - name: one request is too large
    interval: 1m
    input_series:
      - {series: 'up{job="etched", instance="a"}', values: 1x60}
      - series: >-
          grpc_server_handled_total{job="etched", instance="a", grpc_type="unary", grpc_service="etcdserverpb.KV",
          grpc_method="Put", grpc_code="ResourceExhausted"}
        values: 0x9 1x50
    promql_expr_test:
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 13m, exp_samples: []}
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 40m, exp_samples: []}

  - name: a member loses its leader for longer than an election takes
    interval: 15s
    input_series:
      - {series: 'up{job="etched", instance="a"}', values: 1x80}
      - {series: 'etcd_server_has_leader{job="etched", instance="a"}', values: 1x10 0x1 1x10 0x57}
    promql_expr_test:
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 3m, exp_samples: []}
      - expr: count by (alertname, severity) (ALERTS{alertstate="firing"})
        eval_time: 10m
        exp_samples: [{labels: '{alertname="EtcdNoLeader", severity="critical"}', value: 1}]

  - name: the leader changes again and again
    interval: 1m
    input_series:
      - {series: 'up{job="etcd", instance="a"}', values: 1x60}
      - {series: 'etcd_server_leader_changes_seen_total{job="etcd", instance="a"}', values: 1x9 2x9 3x9 4x9 5x9 6x9}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 55m
        exp_samples: [{labels: '{alertname="EtcdLeaderChanges"}', value: 1}]

  - name: one of ten requests fails
    interval: 1m
    input_series:
      - {series: 'up{job="etcd", instance="a"}', values: 1x30}
      - series: >-
          grpc_server_handled_total{job="etcd", instance="a", grpc_type="unary", grpc_service="etcdserverpb.KV",
          grpc_method="Put", grpc_code="OK"}
        values: 0+90x30
      - series: >-
          grpc_server_handled_total{job="etcd", instance="a", grpc_type="unary", grpc_service="etcdserverpb.KV",
          grpc_method="Range", grpc_code="Unavailable"}
        values: 0+10x30
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples: [{labels: '{alertname="EtcdRequestsFail"}', value: 1}]

  - name: one member is starved, and another one has had a short burst of load
    interval: 1m
    input_series:
      - {series: 'up{job="etcd", instance="a"}', values: 1x30}
      - {series: 'etched_recent_tick_delay_seconds{job="etcd", instance="a"}', values: 0.3x30}
      - {series: 'etched_recent_tick_delay_seconds{job="etcd", instance="b"}', values: 0x18 0.3x2 0x8}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples: [{labels: '{alertname="EtcdMemberStarved", instance="a"}', value: 1}]

  - name: the disk of one member is slow
    interval: 1m
    input_series:
      - {series: 'up{job="etcd", instance="a"}', values: 1x30}
      - {series: 'etcd_disk_wal_fsync_duration_seconds_bucket{job="etcd", instance="a", le="0.064"}', values: 0+95x30}
      - {series: 'etcd_disk_wal_fsync_duration_seconds_bucket{job="etcd", instance="a", le="0.256"}', values: 0+100x30}
      - {series: 'etcd_disk_wal_fsync_duration_seconds_bucket{job="etcd", instance="a", le="+Inf"}', values: 0+100x30}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples: [{labels: '{alertname="EtcdSlowDisk", instance="a"}', value: 1}]

  - name: the pages of etched are half empty, and exceed the quota although its data do not
    interval: 1m
    input_series:
      - {series: 'up{job="etched", instance="a"}', values: 1x30}
      - {series: 'etcd_server_quota_backend_bytes{job="etched", instance="a"}', values: 1000x30}
      - {series: 'etched_quota_used_bytes{job="etched", instance="a"}', values: 600x30}
      - {series: 'etcd_mvcc_db_total_size_in_use_in_bytes{job="etched", instance="a"}', values: 1100x30}
    promql_expr_test:
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 20m, exp_samples: []}

  - name: the file of an etcd is nearly as large as the quota, though little of it is in use
    interval: 1m
    input_series:
      - {series: 'up{job="etcd", instance="a"}', values: 1x30}
      - {series: 'etcd_server_quota_backend_bytes{job="etcd", instance="a"}', values: 1000x30}
      - {series: 'etcd_mvcc_db_total_size_in_bytes{job="etcd", instance="a"}', values: 900x30}
      - {series: 'etcd_mvcc_db_total_size_in_use_in_bytes{job="etcd", instance="a"}', values: 100x30}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples: [{labels: '{alertname="EtcdSpaceLow"}', value: 1}]

  - name: a client fills the store, until its writes are refused
    interval: 1m
    input_series:
      - {series: 'up{job="etched", instance="a"}', values: 1x120}
      - {series: 'etcd_server_quota_backend_bytes{job="etched", instance="a"}', values: 1000x120}
      - {series: 'etched_quota_used_bytes{job="etched", instance="a"}', values: 10+10x99 1000x20}
      - series: >-
          grpc_server_handled_total{job="etched", instance="a", grpc_type="unary", grpc_service="etcdserverpb.KV",
          grpc_method="Txn", grpc_code="ResourceExhausted"}
        values: 0x99 1+1x20
    promql_expr_test:
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 45m, exp_samples: []}
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 70m
        exp_samples: [{labels: '{alertname="EtcdSpaceFillsUp"}', value: 1}]
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 105m
        exp_samples:
          - {labels: '{alertname="EtcdNoSpace"}', value: 1}
          - {labels: '{alertname="EtcdSpaceFillsUp"}', value: 1}
          - {labels: '{alertname="EtcdSpaceLow"}', value: 1}

  - name: one of two prefixes reaches 80% of its quota
    interval: 1m
    input_series:
      - {series: 'up{job="etched", instance="a"}', values: 1x60}
      - {series: 'etched_prefix_quota_bytes{job="etched", instance="a", prefix="/a/"}', values: 100x60}
      - {series: 'etched_prefix_quota_bytes{job="etched", instance="b", prefix="/a/"}', values: 100x60}
      - {series: 'etched_prefix_quota_bytes{job="etched", instance="a", prefix="/b/"}', values: 1000x60}
      - {series: 'etched_prefix_quota_used_bytes{job="etched", instance="a", prefix="/a/"}', values: 79x30 80x30}
      - {series: 'etched_prefix_quota_used_bytes{job="etched", instance="b", prefix="/a/"}', values: 79x30 80x30}
      - {series: 'etched_prefix_quota_used_bytes{job="etched", instance="a", prefix="/b/"}', values: 500x60}
    promql_expr_test:
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 35m, exp_samples: []}
      - expr: count by (alertname, prefix) (ALERTS{alertstate="firing"})
        eval_time: 50m
        exp_samples: [{labels: '{alertname="EtcdPrefixQuotaLow", prefix="/a/"}', value: 1}]

  - name: the disk is nearly full
    interval: 1m
    input_series:
      - {series: 'up{job="etched", instance="a"}', values: 1x30}
      - {series: 'etched_disk_available_bytes{job="etched", instance="a"}', values: 400e6x30}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples: [{labels: '{alertname="EtcdDiskFull"}', value: 1}]

  - name: a member finds its data damaged
    interval: 1m
    input_series:
      - {series: 'up{job="etcd", instance="a"}', values: 1x30}
      - series: >-
          grpc_server_handled_total{job="etcd", instance="a", grpc_type="unary", grpc_service="etcdserverpb.KV",
          grpc_method="Put", grpc_code="DataLoss"}
        values: 0x9 1x20
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 15m
        exp_samples: [{labels: '{alertname="EtcdCorrupt"}', value: 1}]

  - name: one member refuses a renewed file, and another does so only between the key and the certificate
    interval: 1m
    input_series:
      - {series: 'up{job="etcd", instance="a"}', values: 1x20}
      - {series: 'etched_certificate_reload_failed{job="etched", instance="a", port="peer"}', values: 1x20}
      - {series: 'etched_certificate_reload_failed{job="etched", instance="b", port="peer"}', values: 0x14 1 0x4}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 15m
        exp_samples: [{labels: '{alertname="EtcdCertificateRenewalRefused", instance="a"}', value: 1}]

  # The test clock starts at 0, so a certificate that expires at 864000 has ten days left.
  - name: certificates are about to expire, as etched and a probe of an etcd say
    interval: 1m
    input_series:
      - {series: 'up{job="etcd", instance="a"}', values: 1x130}
      - {series: 'etched_certificate_expiry_timestamp_seconds{job="etched", instance="a", port="peer"}', values: 864000x130}
      - {series: 'probe_ssl_earliest_cert_expiry{job="etcd-probe", instance="b"}', values: 864000x130}
      - {series: 'probe_ssl_earliest_cert_expiry{job="website", instance="c"}', values: 864000x130}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 2h
        exp_samples:
          - {labels: '{alertname="EtcdCertificateExpires", instance="a"}', value: 1}
          - {labels: '{alertname="EtcdCertificateExpires", instance="b"}', value: 1}

  # The test clock starts at 0. One backup stays up to date, and the other stops after ten minutes.
  - name: a backup has ended
    interval: 1m
    input_series:
      - {series: 'up{job="etcd", instance="a"}', values: 1x40}
      - {series: 'etched_backup_stored_until_seconds{job="good"}', values: 0+60x40}
      - {series: 'etched_backup_stored_until_seconds{job="ended"}', values: 0+60x10}
    promql_expr_test:
      - expr: count by (alertname, job) (ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples: [{labels: '{alertname="EtcdBackupBehind", job="ended"}', value: 1}]

  # One loss is accepted after the backup has moved to another pod. Another backup stops while its loss is open.
  - name: a cluster has lost its data
    interval: 1m
    input_series:
      - {series: 'up{job="etcd", instance="a"}', values: 1x40}
      - {series: 'etched_backup_abandoned_timelines{job="good"}', values: 0x40}
      - {series: 'etched_backup_abandoned_timelines{job="accepted", instance="old"}', values: 0 1x9 stale}
      - {series: 'etched_backup_abandoned_timelines{job="accepted", instance="new"}', values: _x11 0x29}
      - {series: 'etched_backup_abandoned_timelines{job="stopped"}', values: 0 1x9 stale}
    promql_expr_test:
      - expr: count by (alertname, job) (ALERTS{alertstate="firing"})
        eval_time: 5m
        exp_samples:
          - {labels: '{alertname="EtcdClusterLostData", job="accepted"}', value: 1}
          - {labels: '{alertname="EtcdClusterLostData", job="stopped"}', value: 1}
      - expr: count by (alertname, job) (ALERTS{alertstate="firing"})
        eval_time: 30m
        exp_samples: [{labels: '{alertname="EtcdClusterLostData", job="stopped"}', value: 1}]

  # One backup stops permanently, and the other resumes after 25 hours.
  - name: a backup has ended more than a day ago
    interval: 1m
    input_series:
      - {series: 'up{job="etcd", instance="a"}', values: 1x1530}
      - {series: 'etched_backup_stored_until_seconds{job="ended"}', values: 0+60x10}
      - {series: 'etched_backup_stored_until_seconds{job="returns"}', values: 0+60x10 _x1489 90000+60x30}
    promql_expr_test:
      - expr: count by (alertname, job) (ALERTS{alertstate="firing"})
        eval_time: 25h20m
        exp_samples: [{labels: '{alertname="EtcdBackupBehind", job="ended"}', value: 1}]

  - name: one member is under repair, and one was repaired
    interval: 1m
    input_series:
      - {series: 'up{job="etcd", instance="a"}', values: 1x90}
      - {series: 'etched_repair_in_progress{job="etcd", instance="a"}', values: 1x10 0x80}
      - {series: 'etched_last_repair_timestamp_seconds{job="etcd", instance="a"}', values: 0x90}
      - {series: 'etched_last_repair_timestamp_seconds{job="etcd", instance="b"}', values: 60x90}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 5m
        exp_samples: [{labels: '{alertname="EtcdMemberRepaired"}', value: 2}]
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 80m
        exp_samples: []

  - name: one member waits, and only what the quota counts makes space low
    interval: 1m
    input_series:
      - {series: 'up{job="etcd", instance="a"}', values: 1x30}
      - {series: 'etched_member_state{job="etcd", instance="a", state="serving"}', values: 1x30}
      - {series: 'etched_member_state{job="etcd", instance="b", state="waiting", reason="full_disk"}', values: 1x30}
      - {series: 'etcd_server_quota_backend_bytes{job="etcd", instance="a"}', values: 100x30}
      - {series: 'etcd_mvcc_db_total_size_in_use_in_bytes{job="etcd", instance="a"}', values: 106x30}
      - {series: 'etched_quota_used_bytes{job="etcd", instance="a"}', values: 60x15 90x15}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 15m
        exp_samples: [{labels: '{alertname="EtcdMemberNotServing", instance="b"}', value: 1}]
      - expr: count(ALERTS{alertstate="firing", alertname="EtcdSpaceLow"})
        eval_time: 30m
        exp_samples: [{labels: '{}', value: 1}]

  - name: Prometheus does not know the cluster
    interval: 1m
    input_series:
      - {series: 'up{job="website", instance="a"}', values: 1x30}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples: [{labels: '{alertname="EtcdNotWatched"}', value: 1}]

  - name: a link stays broken while its cause changes
    interval: 1m
    input_series:
      - {series: 'up{job="etcd", instance="a"}', values: 1x30}
      - {series: 'etched_peer_stream_failed{job="etcd", instance="a", peer="2f", cause="timeout"}', values: 1x6 stale}
      - {series: 'etched_peer_stream_failed{job="etcd", instance="a", peer="2f", cause="tls"}', values: _x7 1x7 stale}
    promql_expr_test:
      - expr: count by (alertname, peer) (ALERTS{alertstate="firing"})
        eval_time: 12m
        exp_samples: [{labels: '{alertname="EtcdLinkBroken", peer="2f"}', value: 1}]
      - {expr: ALERTS, eval_time: 20m, exp_samples: []}

  - name: one link keeps losing packets, one loses few, and one has a short outage
    interval: 1m
    input_series:
      - {series: 'up{job="etcd", instance="a"}', values: 1x30}
      - {series: 'etched_peer_sent_segments_total{job="etcd", instance="a", peer="2f"}', values: 0+600x30}
      - {series: 'etched_peer_lost_segments_total{job="etcd", instance="a", peer="2f"}', values: 0+30x15 450x14}
      - {series: 'etched_peer_sent_segments_total{job="etcd", instance="a", peer="3f"}', values: 0+600x30}
      - {series: 'etched_peer_lost_segments_total{job="etcd", instance="a", peer="3f"}', values: 0+3x30}
      - {series: 'etched_peer_sent_segments_total{job="etcd", instance="a", peer="4f"}', values: 0+600x30}
      - {series: 'etched_peer_lost_segments_total{job="etcd", instance="a", peer="4f"}', values: 0x11 300x18}
    promql_expr_test:
      - expr: count by (alertname, peer) (ALERTS{alertstate="firing"})
        eval_time: 14m
        exp_samples: [{labels: '{alertname="EtcdPacketLoss", peer="2f"}', value: 1}]
      - {expr: ALERTS, eval_time: 25m, exp_samples: []}

  - name: a member crashes and has a condition for a while, and a note is no alert
    interval: 1m
    input_series:
      - {series: 'up{job="etcd", instance="a"}', values: 1x30}
      - {series: 'etched_recent_crashes{job="etcd", instance="a"}', values: 3x10 2x19}
      - {series: 'etched_condition{job="etcd", instance="a", condition="memory-low", severity="warning"}', values: 1x10 0x19}
      - {series: 'etched_condition{job="etcd", instance="a", condition="auth-disabled", severity="note"}', values: 1x30}
    promql_expr_test:
      - expr: count by (alertname, condition) (ALERTS{alertstate="firing"})
        eval_time: 8m
        exp_samples:
          - {labels: '{alertname="EtcdMemberCondition", condition="memory-low"}', value: 1}
          - {labels: '{alertname="EtcdMemberCrashes"}', value: 1}
      - {expr: ALERTS, eval_time: 25m, exp_samples: []}
