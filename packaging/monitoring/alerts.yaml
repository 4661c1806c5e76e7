# Prometheus alerting rules for etched and etcd clusters. For setup instructions, see docs/MONITORING.md#alerts.
#
# severity: critical  The cluster is down or soon will be. Page someone.
#           warning   Investigate during working hours.
#
# The rules expect one Prometheus job per cluster, with "etcd" or "etched" in its name. Each `runbook` annotation refers
# to a section of the manual in the etched repository.
groups:
  - name: etcd
    rules:
      # Availability.
      - alert: EtcdDown
        # A pod that never started has no `up` series, so the rule also counts the members that its peers report. Both
        # counts include learners, which do not affect quorum, so the alert is suppressed while a leader is committing
        # entries.
        expr: >-
          (avg by (cluster, namespace, job) (up{job=~".*(etcd|etched).*"}) <= 0.5
          or 2 * count by (cluster, namespace, job) (up{job=~".*(etcd|etched).*"} == 1)
          <= max by (cluster, namespace, job) (count by (cluster, namespace, job, instance) (etcd_network_known_peers == 1)))
          unless on (cluster, namespace, job)
          (etcd_server_is_leader == 1 and changes(etcd_server_proposals_committed_total[2m]) > 0)
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: At least half of the members of {{ $labels.job }} are unreachable.
          description: >-
            Clients cannot write. Start the stopped members. The end of each member's log shows why it stopped.
          runbook: docs/TROUBLESHOOTING.md#a-member-does-not-answer

      - alert: EtcdMemberDown
        expr: up{job=~".*(etcd|etched).*"} == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Member {{ $labels.instance }} is unreachable.
          description: >-
            A three-member cluster keeps working without this member, but loses quorum if another one fails. Start the
            member, or replace it if its disk is lost.
          runbook: docs/TROUBLESHOOTING.md#a-member-does-not-answer

      - alert: EtcdMemberNotServing
        expr: max without (state, reason) (etched_member_state{state!="serving"}) == 1
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: Member {{ $labels.instance }} is running, but is not in the serving state.
          description: Check the labels of etched_member_state for the reason, and the member's log for what to do.
          runbook: docs/TROUBLESHOOTING.md#the-state-of-a-member

      - alert: EtcdMemberCondition
        expr: max without (severity) (etched_condition{severity!="note"}) == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Member {{ $labels.instance }} reports the condition {{ $labels.condition }}.
          description: Run `etchedutl status` for the remedy before you restart any member.
          runbook: docs/STATUS.md#findings

      - alert: EtcdMemberCrashes
        expr: max_over_time(etched_recent_crashes[5m]) >= 3
        labels: {severity: warning}
        annotations:
          summary: Member {{ $labels.instance }} has crashed {{ $value }} times within an hour.
          description: Read the end of each run's log, and look for the OOM killer or a failed liveness probe.
          runbook: docs/TROUBLESHOOTING.md#members-crash

      # A broken link between two followers does not affect clients until the leader fails.
      - alert: EtcdLinkBroken
        expr: max without (cause) (etched_peer_stream_failed) == 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: Member {{ $labels.instance }} cannot connect to member {{ $labels.peer }}.
          description: The next leader election may fail. Run `etchedutl status` to find the cause.
          runbook: docs/TROUBLESHOOTING.md#a-member-does-not-answer

      - alert: EtcdPacketLoss
        expr: rate(etched_peer_lost_segments_total[5m]) / rate(etched_peer_sent_segments_total[5m]) > 0.02
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: The link from member {{ $labels.instance }} to member {{ $labels.peer }} is losing packets.
          description: TCP is retransmitting {{ $value | humanizePercentage }} of the segments, which delays requests.
          runbook: docs/TROUBLESHOOTING.md#a-link-loses-packets

      - alert: EtcdMemberMissing
        expr: >-
          count by (cluster, namespace, job) (up{job=~".*(etcd|etched).*"})
          < max by (cluster, namespace, job) (count by (cluster, namespace, job, instance) (etcd_network_known_peers == 1))
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: Prometheus is not scraping all members of {{ $labels.job }}.
          description: >-
            Either a member has not started, for example because its pod is waiting to be scheduled, or the member is
            missing from the job's scrape targets.
          runbook: docs/TROUBLESHOOTING.md#a-member-does-not-answer

      - alert: EtcdNotWatched
        expr: absent(up{job=~".*(etcd|etched).*"})
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: Prometheus has no scrape targets for etcd or etched.
          description: >-
            Check the job's name and targets. Until the members are scraped, no alert fires when one of them stops.
          runbook: docs/MONITORING.md#alerts

      - alert: EtcdNoLeader
        expr: etcd_server_has_leader == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: Member {{ $labels.instance }} is running without a leader.
          description: >-
            The member cannot accept writes. If this alert fires for every member, a majority of the members are down or
            cannot reach each other. If it fires only for this member, check its network.
          runbook: docs/TROUBLESHOOTING.md#there-is-no-leader

      - alert: EtcdLeaderChanges
        expr: increase(etcd_server_leader_changes_seen_total[1h]) > 4
        labels: {severity: warning}
        annotations:
          summary: >-
            The leader changed {{ $value | printf "%.0f" }} times in the last hour, as seen by member
            {{ $labels.instance }}.
          description: Each leader change pauses writes for about a second. The usual cause is a slow disk or network.
          runbook: docs/TROUBLESHOOTING.md#there-is-no-leader

      # Only unary requests are counted, because watches and other streams also end with an error when a client
      # disconnects.
      - alert: EtcdRequestsFail
        expr: >-
          sum without (grpc_code, grpc_method, grpc_service) (rate(grpc_server_handled_total{grpc_type="unary",
          grpc_service=~"etcdserverpb.*", grpc_code=~"Unavailable|DeadlineExceeded|Internal"}[5m]))
          / sum without (grpc_code, grpc_method, grpc_service) (rate(grpc_server_handled_total{grpc_type="unary",
          grpc_service=~"etcdserverpb.*"}[5m])) > 0.05
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: Member {{ $labels.instance }} is returning errors for {{ $value | humanizePercentage }} of requests.
          description: >-
            The member is overloaded or cannot reach its peers. Check its log for slow requests and their cause.
          runbook: docs/OPERATIONS.md#monitoring

      # Write latency.
      - alert: EtcdSlowDisk
        expr: histogram_quantile(0.99, rate(etcd_disk_wal_fsync_duration_seconds_bucket[5m])) > 0.1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: >-
            WAL fsync latency on {{ $labels.instance }} is {{ $value | humanizeDuration }} at the 99th percentile.
          description: >-
            Every write waits for an fsync of the write-ahead log (WAL). Look for other processes that use the same
            disk, or move the WAL to a faster disk.
          runbook: docs/TROUBLESHOOTING.md#the-disk-is-slow

      - alert: EtcdMemberStarved
        expr: etched_recent_tick_delay_seconds > 0.075
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Timers on {{ $labels.instance }} are firing {{ $value | humanizeDuration }} late.
          description: >-
            The member is not getting enough CPU time, which delays client requests. Check its host for CPU limits,
            other busy processes and swapping.
          runbook: docs/FAILOVER.md#slow-networks-and-slow-disks

      # Capacity. etcd counts its entire database file against the quota, whereas etched counts only the data.
      - alert: EtcdSpaceLow
        expr: >-
          (etched_quota_used_bytes or etcd_mvcc_db_total_size_in_bytes) / (etcd_server_quota_backend_bytes > 0) > 0.8
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: The database on {{ $labels.instance }} has reached {{ $value | humanizePercentage }} of its quota.
          description: >-
            At 100%, the cluster rejects writes. Compact old revisions, find the client that is filling the database, or
            raise the quota.
          runbook: docs/TROUBLESHOOTING.md#nospace

      # All members report the same figures, so there is one alert for each prefix.
      - alert: EtcdPrefixQuotaLow
        expr: >-
          max by (cluster, namespace, job, prefix) (etched_prefix_quota_used_bytes / etched_prefix_quota_bytes) >= 0.8
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: The prefix {{ $labels.prefix }} has reached {{ $value | humanizePercentage }} of its quota.
          description: >-
            At 100%, writes to this prefix are rejected. Find its largest keys with etchedutl du, and delete keys and
            compact, or raise the limit with etchedutl quota set.
          runbook: docs/TEAMS.md#limit-a-prefix

      - alert: EtcdSpaceFillsUp
        expr: >-
          (predict_linear(etched_quota_used_bytes[1h], 4 * 3600) or predict_linear(etcd_mvcc_db_total_size_in_use_in_bytes[1h], 4 * 3600))
          > (etcd_server_quota_backend_bytes > 0)
          and (etched_quota_used_bytes or etcd_mvcc_db_total_size_in_use_in_bytes) > 0.5 * etcd_server_quota_backend_bytes
        for: 15m
        labels: {severity: critical}
        annotations:
          summary: The database on {{ $labels.instance }} is projected to reach its quota within four hours.
          description: >-
            Once the quota is reached, the cluster rejects writes. Find and stop the client that is filling the
            database.
          runbook: docs/TROUBLESHOOTING.md#nospace

      # The rule does not use the alarm gauge, because in etcd that gauge disappears after a restart, and can remain set
      # after the alarm is cleared.
      - alert: EtcdNoSpace
        expr: >-
          sum without (grpc_method) (increase(grpc_server_handled_total{grpc_service="etcdserverpb.KV",
          grpc_code="ResourceExhausted"}[2m])) > 0
        # A single oversized request returns the same code, and should not fire the alert.
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: Member {{ $labels.instance }} is rejecting writes.
          description: >-
            The NOSPACE alarm is probably active. Check with `ETCDCTL_ENDPOINTS=MEMBER_URL etcdctl alarm list`, and
            free some space. etched then clears the alarm automatically; on etcd, run
            `ETCDCTL_ENDPOINTS=MEMBER_URL etcdctl alarm disarm`. If no alarm is active, the member is receiving too
            many requests.
          runbook: docs/TROUBLESHOOTING.md#nospace

      - alert: EtcdDiskFull
        expr: etched_disk_available_bytes < 500e6
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: The disk on {{ $labels.instance }} has only {{ $value | humanize1024 }}B of free space.
          description: A member stops serving when its disk is full. Free some space, or expand the volume.
          runbook: docs/TROUBLESHOOTING.md#the-disk-is-full

      # `etchedutl backup run` exports this timestamp, which stops advancing when the backup stops. After a day without
      # samples, the rule falls back to the alert's own start time, so the alert keeps firing until the backup reports
      # again. Silence the alert if you stopped the backup deliberately.
      - alert: EtcdBackupBehind
        expr: >-
          time() - (
            max by (cluster, namespace, job) (last_over_time(etched_backup_stored_until_seconds[1d]))
            or max by (cluster, namespace, job) (last_over_time(ALERTS_FOR_STATE{alertname="EtcdBackupBehind"}[1d])) - 60
          ) > 60
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: The etcd backup is {{ $value | humanizeDuration }} behind.
          description: >-
            If the cluster's data were lost now, changes made during this period could not be restored. Check the
            backup's log to see what it is waiting for.
          runbook: docs/BACKUP.md#operation

      # The alert keeps firing while the backup restarts, or is down for up to a day.
      - alert: EtcdClusterLostData
        expr: >-
          max by (cluster, namespace, job) (etched_backup_abandoned_timelines) > 0
          or max by (cluster, namespace, job) (last_over_time(etched_backup_abandoned_timelines[1d])) > 0
          unless max by (cluster, namespace, job) (etched_backup_abandoned_timelines)
        labels: {severity: critical}
        annotations:
          summary: The cluster has lost data that only its backup still has.
          description: >-
            The cluster started without its earlier data, for example on an empty volume. Restore that data, or accept
            the loss. `etchedutl backup status` shows how.
          runbook: docs/RESTORE.md#the-cluster-lost-its-data

      # Data integrity and certificates.
      - alert: EtcdCorrupt
        expr: sum without (grpc_method, grpc_service, grpc_type) (increase(grpc_server_handled_total{grpc_code="DataLoss"}[10m])) > 0
        labels: {severity: critical}
        annotations:
          summary: Member {{ $labels.instance }} is rejecting requests because of data corruption.
          description: >-
            Either the members hold different data, or a disk is returning corrupt data. First stop the clients that
            write to the cluster.
          runbook: docs/TROUBLESHOOTING.md#corrupt

      - alert: EtcdMemberRepaired
        expr: etched_repair_in_progress == 1 or time() - (etched_last_repair_timestamp_seconds > 0) < 3600
        labels: {severity: warning}
        annotations:
          summary: Member {{ $labels.instance }} was damaged, and an automatic repair is in progress or has finished.
          description: The member's log describes the damage. Check the host's disk and memory.
          runbook: docs/REPAIR.md#after-a-repair

      # etcd does not export certificate expiry. Probe etcd members with the blackbox exporter, in a job named after the
      # cluster.
      - alert: EtcdCertificateExpires
        expr: >-
          (etched_certificate_expiry_timestamp_seconds or probe_ssl_earliest_cert_expiry{job=~".*(etcd|etched).*"}) - time()
          < 14 * 86400
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: >-
            A certificate {{ with $labels.name }}for {{ $labels.kind }} {{ . }} {{ end }}on {{ $labels.instance }}
            expires in {{ $value | humanizeDuration }}.
          description: >-
            Once the certificate expires, clients or peers cannot connect. Replace the certificate file. No restart is
            needed.
          runbook: docs/OPERATIONS.md#tls

      - alert: EtcdCertificateRenewalRefused
        expr: etched_certificate_reload_failed > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: Member {{ $labels.instance }} could not reload a changed TLS file for its {{ $labels.port }} port.
          description: >-
            The member is still using the file's previous contents. Check its log for the reason, and correct the file
            before the member restarts.
          runbook: docs/OPERATIONS.md#tls
