# Alert rules for clusters of etched and of etcd. docs/OPERATIONS.md#alerts says how to use them.
#
# severity: critical  the store does not work, or will soon stop: wake somebody
#           warning   look at it during the day
#
# The rules expect a job of its own for each cluster, with "etcd" or "etched" in its name. The annotation `runbook` names
# a section of a page in the repository of etched.
groups:
  - name: etcd
    rules:
      # Does it serve?
      - alert: EtcdDown
        # A pod that was never started has no `up`, but the others know its member. Both counts include learners, so a
        # leader that commits entries overrules them.
        expr: >-
          (avg by (cluster, namespace, job) (up{job=~".*(etcd|etched).*"}) <= 0.5
          or 2 * count by (cluster, namespace, job) (up{job=~".*(etcd|etched).*"} == 1)
          <= max by (cluster, namespace, job) (count by (cluster, namespace, job, instance) (etcd_network_known_peers == 1)))
          unless on (cluster, namespace, job)
          (etcd_server_is_leader == 1 and changes(etcd_server_proposals_committed_total[2m]) > 0)
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: Half of the members of {{ $labels.job }} or more do not answer.
          description: Clients cannot write. Start the members that have stopped; the end of their log says why they did.
          runbook: docs/TROUBLESHOOTING.md#a-member-does-not-answer

      - alert: EtcdMemberDown
        expr: up{job=~".*(etcd|etched).*"} == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Member {{ $labels.instance }} does not answer.
          description: >-
            A cluster of three works without it, but not without a second one. Start the member, or replace it if its disk is
            lost.
          runbook: docs/TROUBLESHOOTING.md#a-member-does-not-answer

      - alert: EtcdMemberNotServing
        expr: max without (state, reason) (etched_member_state{state!="serving"}) == 1
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: Member {{ $labels.instance }} runs, but does not serve.
          description: The labels of etched_member_state give the reason, and the member's log says what to do.
          runbook: docs/TROUBLESHOOTING.md#the-state-of-a-member

      # Clients notice nothing of a broken link between two followers, until the leader fails.
      - alert: EtcdLinkBroken
        expr: max without (cause) (etched_peer_stream_failed) == 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: Member {{ $labels.instance }} cannot connect to member {{ $labels.peer }}.
          description: The next election may fail. `etchedutl status` names the cause.
          runbook: docs/TROUBLESHOOTING.md#a-member-does-not-answer

      - alert: EtcdPacketLoss
        expr: rate(etched_peer_lost_segments_total[5m]) / rate(etched_peer_sent_segments_total[5m]) > 0.02
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: Packets from member {{ $labels.instance }} to member {{ $labels.peer }} get lost.
          description: Calls wait while TCP repeats {{ $value | humanizePercentage }} of the segments.
          runbook: docs/TROUBLESHOOTING.md#a-link-loses-packets

      - alert: EtcdMemberMissing
        expr: >-
          count by (cluster, namespace, job) (up{job=~".*(etcd|etched).*"})
          < max by (cluster, namespace, job) (count by (cluster, namespace, job, instance) (etcd_network_known_peers == 1))
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: Prometheus does not see all members of {{ $labels.job }}.
          description: >-
            A member has not started, for example because its pod waits for a node, or it is missing among the targets of the
            job.
          runbook: docs/TROUBLESHOOTING.md#a-member-does-not-answer

      - alert: EtcdNotWatched
        expr: absent(up{job=~".*(etcd|etched).*"})
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: Prometheus does not know any member of etcd.
          description: Check the name and the targets of the job. Without it, nobody is told when a member stops.
          runbook: docs/OPERATIONS.md#alerts

      - alert: EtcdNoLeader
        expr: etcd_server_has_leader == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: Member {{ $labels.instance }} knows no leader.
          description: >-
            The member takes no writes. If all members say so, most members have stopped or cannot reach each other. If only
            this one does, check its network.
          runbook: docs/TROUBLESHOOTING.md#there-is-no-leader

      - alert: EtcdLeaderChanges
        expr: increase(etcd_server_leader_changes_seen_total[1h]) > 4
        labels: {severity: warning}
        annotations:
          summary: Member {{ $labels.instance }} saw {{ $value | printf "%.0f" }} changes of the leader in an hour.
          description: Each change stops the writes for about a second. The usual reason is a slow disk or a slow network.
          runbook: docs/TROUBLESHOOTING.md#there-is-no-leader

      # Watches and other streams also end with an error when a client goes away, so only single requests count.
      - alert: EtcdRequestsFail
        expr: >-
          sum without (grpc_code, grpc_method, grpc_service) (rate(grpc_server_handled_total{grpc_type="unary",
          grpc_service=~"etcdserverpb.*", grpc_code=~"Unavailable|DeadlineExceeded|Internal"}[5m]))
          / sum without (grpc_code, grpc_method, grpc_service) (rate(grpc_server_handled_total{grpc_type="unary",
          grpc_service=~"etcdserverpb.*"}[5m])) > 0.05
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "{{ $value | humanizePercentage }} of the requests to {{ $labels.instance }} fail."
          description: The member is overloaded, or it cannot reach the others. Its log names the slow requests and the reason.
          runbook: docs/OPERATIONS.md#monitoring

      # How long does a write take?
      - alert: EtcdSlowDisk
        expr: histogram_quantile(0.99, rate(etcd_disk_wal_fsync_duration_seconds_bucket[5m])) > 0.1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: One of a hundred syncs takes {{ $value | humanizeDuration }} or more on the disk of {{ $labels.instance }}.
          description: >-
            Each write waits for the disk. Look for other programs that use the same disk, or move the write-ahead log to a
            faster one.
          runbook: docs/TROUBLESHOOTING.md#the-disk-is-slow

      - alert: EtcdMemberStarved
        expr: etched_recent_tick_delay_seconds > 0.075
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The timers of {{ $labels.instance }} fire {{ $value | humanizeDuration }} late.
          description: >-
            The member gets too little CPU time, so its clients wait. On its machine, look for a CPU limit, other busy
            programs and swapping.
          runbook: docs/FAILOVER.md#slow-networks-and-slow-disks

      # How full is it? etcd compares the size of its whole file with the quota; etched, which has no go_info, only its
      # data. For etched 0.1.1 and older, the bytes in use come nearest to that.
      - alert: EtcdSpaceLow
        expr: >-
          (etched_quota_used_bytes or (etcd_mvcc_db_total_size_in_bytes and on (job, instance) go_info)
          or etcd_mvcc_db_total_size_in_use_in_bytes)
          / (etcd_server_quota_backend_bytes > 0) > 0.8
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: The store of {{ $labels.instance }} has reached {{ $value | humanizePercentage }} of its quota.
          description: >-
            At 100 % the cluster refuses writes. Compact old revisions, find the client that fills the store, or raise the
            quota.
          runbook: docs/TROUBLESHOOTING.md#nospace

      - alert: EtcdSpaceFillsUp
        expr: >-
          (predict_linear(etched_quota_used_bytes[1h], 4 * 3600) or predict_linear(etcd_mvcc_db_total_size_in_use_in_bytes[1h], 4 * 3600))
          > (etcd_server_quota_backend_bytes > 0)
          and (etched_quota_used_bytes or etcd_mvcc_db_total_size_in_use_in_bytes) > 0.5 * etcd_server_quota_backend_bytes
        for: 15m
        labels: {severity: critical}
        annotations:
          summary: The store of {{ $labels.instance }} will reach its quota within four hours.
          description: Then the cluster refuses writes. Find the client that fills the store, and stop it.
          runbook: docs/TROUBLESHOOTING.md#nospace

      # The gauge of alarms is no help: in etcd it is gone after a restart, and can stay when the alarm is cleared.
      - alert: EtcdNoSpace
        expr: >-
          sum without (grpc_method) (increase(grpc_server_handled_total{grpc_service="etcdserverpb.KV",
          grpc_code="ResourceExhausted"}[2m])) > 0
        # A single request that is too large has the same code.
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: Member {{ $labels.instance }} refuses writes.
          description: >-
            Most likely the alarm NOSPACE is on: see `etcdctl --endpoints=MEMBER_URL alarm list`. Make space. etched then ends
            the alarm; etcd needs `etcdctl --endpoints=MEMBER_URL alarm disarm`.
            Without an alarm, the member has too many requests.
          runbook: docs/TROUBLESHOOTING.md#nospace

      - alert: EtcdDiskFull
        expr: etched_disk_available_bytes < 500e6
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: Only {{ $value | humanize1024 }}B are free on the disk of {{ $labels.instance }}.
          description: A member with a full disk stops serving. Make space, or enlarge the volume.
          runbook: docs/TROUBLESHOOTING.md#the-disk-is-full

      # `etchedutl backup run` reports this time. It stands still if the backup has ended. After a day without any report,
      # the alert continues from its own start, until the backup reports again. Silence it if the backup was ended on purpose.
      - alert: EtcdBackupBehind
        expr: >-
          time() - (
            max by (cluster, namespace, job) (last_over_time(etched_backup_stored_until_seconds[1d]))
            or max by (cluster, namespace, job) (last_over_time(ALERTS_FOR_STATE{alertname="EtcdBackupBehind"}[1d])) - 60
          ) > 60
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: The last {{ $value | humanizeDuration }} are missing from the backup of etcd.
          description: If the store were lost now, these changes would be lost too. The log of the backup says why it waits.
          runbook: docs/BACKUP.md#operation

      # Is the data right, and for how long do members trust each other?
      - alert: EtcdCorrupt
        expr: sum without (grpc_method, grpc_service, grpc_type) (increase(grpc_server_handled_total{grpc_code="DataLoss"}[10m])) > 0
        labels: {severity: critical}
        annotations:
          summary: Member {{ $labels.instance }} refuses requests because data is damaged.
          description: The members do not have the same data, or a disk returns wrong bytes. Stop the writers first.
          runbook: docs/TROUBLESHOOTING.md#corrupt

      - alert: EtcdMemberRepaired
        expr: etched_repair_in_progress == 1 or time() - (etched_last_repair_timestamp_seconds > 0) < 3600
        labels: {severity: warning}
        annotations:
          summary: Member {{ $labels.instance }} was damaged, and repairs itself or has done so.
          description: Its log names the damage. Check its disk and its memory.
          runbook: docs/REPAIR.md#after-a-repair

      # etcd does not tell this itself: a probe of the blackbox exporter does, in a job with the name of the cluster.
      - alert: EtcdCertificateExpires
        expr: >-
          (etched_certificate_expiry_timestamp_seconds or probe_ssl_earliest_cert_expiry{job=~".*(etcd|etched).*"}) - time()
          < 14 * 86400
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: >-
            A certificate {{ with $labels.name }}of {{ $labels.kind }} {{ . }} {{ end }}at {{ $labels.instance }} expires in
            {{ $value | humanizeDuration }}.
          description: Then clients or other members cannot connect. Replace the file; a restart is not needed.
          runbook: docs/OPERATIONS.md#tls

      - alert: EtcdCertificateRenewalRefused
        expr: etched_certificate_reload_failed > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: Member {{ $labels.instance }} refuses a changed TLS file of its {{ $labels.port }} port.
          description: It still uses the former contents, and its log says why. Correct the file before the member restarts.
          runbook: docs/OPERATIONS.md#tls
