# Each alert has a runbook under its name in docs/operations/runbooks.md. The recording rules at the top are used by
# the alerts and can be used in your own queries. Their names have the form level:metric:operation, where the level
# lists the labels that the rule aggregates by, in addition to job, namespace and cluster. The namespace keeps clusters
# of the same name apart in Kubernetes, and it may be absent.
groups:
  - name: kvbus
    rules:
      # One job may scrape several clusters, and kvbus_build_info identifies each node's cluster. A target that does
      # not respond keeps its last known cluster. A node that the members reject, such as a removed one, has none.
      - record: instance:kvbus_cluster:last
        expr: >-
          topk by (job, namespace, instance) (1, kvbus_build_info) unless on (job, namespace, instance) kvbus_rejected == 1
          or on (job, namespace, instance) (instance:kvbus_cluster:last and on (job, namespace, instance) up == 0)
      # The clusters that should respond. A target that is down has no known cluster if its address is new, or if
      # Prometheus was stopped. Such a target may belong to any cluster that its job and namespace had in the last day.
      - record: job:kvbus_cluster:expected
        expr: >-
          group by (job, namespace, cluster) (instance:kvbus_cluster:last
          or (last_over_time(job:kvbus_cluster:expected[1d])
          and on (job, namespace) (up == 0 unless on (job, namespace, instance) instance:kvbus_cluster:last)))
      - record: job_op_outcome:kvbus_requests:rate5m
        expr: >-
          sum by (job, namespace, cluster, op, outcome) (rate(kvbus_request_seconds_count[5m])
          * on (job, namespace, instance) group_left (cluster) instance:kvbus_cluster:last)
      - record: job_op:kvbus_request_seconds:p99_5m
        expr: >-
          histogram_quantile(0.99, sum by (job, namespace, cluster, op, le) (rate(kvbus_request_seconds_bucket[5m])
          * on (job, namespace, instance) group_left (cluster) instance:kvbus_cluster:last))
      - record: instance:kvbus_wal_fsync_seconds:p99_5m
        expr: histogram_quantile(0.99, sum by (job, namespace, instance, le) (rate(kvbus_wal_fsync_seconds_bucket[5m])))
      # This series has no instance label, so its history continues when nodes get new addresses.
      - record: job:kvbus_last_backup_timestamp_seconds:max
        expr: >-
          max by (job, namespace, cluster) (kvbus_last_backup_timestamp_seconds
          * on (job, namespace, instance) group_left (cluster) instance:kvbus_cluster:last) > 0
      - record: job_keyspace:kvbus_last_archive_timestamp_seconds:max
        expr: >-
          max by (job, namespace, cluster, keyspace) (kvbus_last_archive_timestamp_seconds
          * on (job, namespace, instance) group_left (cluster) instance:kvbus_cluster:last) > 0
      # The members that most nodes consider down according to gossip, or to which no responding node has a link.
      - record: job_member:kvbus_member_down:most
        expr: >-
          avg by (job, namespace, cluster, member) (kvbus_gossip_status{status="down"}
          * on (job, namespace, instance) group_left (cluster) instance:kvbus_cluster:last) > 0.5
          or min by (job, namespace, cluster, member) (kvbus_member_state{state="down"}
          * on (job, namespace, instance) group_left (cluster) instance:kvbus_cluster:last) == 1
      # A blocked node serves no metrics, so its peers report it. A node that runs behind a stalled fsync reports itself.
      - record: job_member:kvbus_member_hung:most
        expr: >-
          avg by (job, namespace, cluster, member) (kvbus_member_state{state="silent"}
          * on (job, namespace, instance) group_left (cluster) instance:kvbus_cluster:last) > 0.5
          or max by (job, namespace, cluster, member) (label_replace((kvbus_fsync_wait_seconds >= 5)
          * on (job, namespace, instance) group_left (cluster, node) instance:kvbus_cluster:last,
          "member", "$1", "node", "(.*)"))
      # The conditions that most of a member's peers report. A peer that has seen repeated crashes needs no confirmation.
      - record: job_member_condition:kvbus_member_condition:most
        expr: >-
          avg by (job, namespace, cluster, member, condition) (kvbus_member_condition
          * on (job, namespace, instance) group_left (cluster) instance:kvbus_cluster:last) > 0.5
          or max by (job, namespace, cluster, member, condition) (label_replace(kvbus_member_condition{condition="crashing"},
          "condition", "flapping", "", "") * on (job, namespace, instance) group_left (cluster) instance:kvbus_cluster:last) == 1

      - alert: KvbusNoNodeAnswers
        expr: >-
          job:kvbus_cluster:expected unless on (job, namespace, cluster) kvbus_build_info
          or on () absent(kvbus_build_info)
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: "No node {{ with $labels.cluster }}of {{ . }} {{ end }}{{ with $labels.namespace }}in {{ . }} {{ end }}responds to Prometheus."
          runbook: docs/operations/runbooks.md#kvbusnonodeanswers

      # A hung member sends no heartbeats either, but one fault should raise one critical alert.
      - alert: KvbusMemberDown
        expr: job_member:kvbus_member_down:most unless job_member:kvbus_member_hung:most
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.member }} of {{ $labels.cluster }} is down or isolated by a network partition."
          runbook: docs/operations/runbooks.md#kvbusmemberdown

      - alert: KvbusMemberHung
        expr: job_member:kvbus_member_hung:most
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.member }} of {{ $labels.cluster }} is connected, but it or its disk does not respond."
          runbook: docs/operations/runbooks.md#kvbusmemberhung

      # The short outages of a flapping member fire neither of the two alerts above.
      - alert: KvbusMemberFlapping
        expr: >-
          job_member_condition:kvbus_member_condition:most{condition="flapping"}
          unless on (job, namespace, cluster, member) ALERTS{alertname=~"KvbusMember(Down|Hung)", alertstate="firing"}
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.member }} of {{ $labels.cluster }} keeps failing and returning."
          runbook: docs/operations/runbooks.md#kvbusmemberflapping

      - alert: KvbusMemberSlow
        expr: job_member_condition:kvbus_member_condition:most{condition="slow"}
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.member }} of {{ $labels.cluster }} keeps responding late."
          runbook: docs/operations/runbooks.md#kvbusmemberslow

      - alert: KvbusMemberRestarting
        expr: job_member_condition:kvbus_member_condition:most{condition="restarting"}
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.member }} of {{ $labels.cluster }} is being stopped and started repeatedly."
          runbook: docs/operations/runbooks.md#kvbusmemberrestarting

      # The alerts about such a member's disk, clock and load cannot fire.
      - alert: KvbusMemberNotScraped
        expr: >-
          avg by (job, namespace, cluster, member) (kvbus_member_state{state="up"}
          * on (job, namespace, instance) group_left (cluster) instance:kvbus_cluster:last) > 0.5
          unless on (job, namespace, cluster, member) label_replace(kvbus_build_info, "member", "$1", "node", "(.*)")
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.member }} of {{ $labels.cluster }} is up, but Prometheus does not scrape it."
          runbook: docs/operations/runbooks.md#kvbusmembernotscraped

      - alert: KvbusNodeRejected
        expr: kvbus_rejected == 1
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} is running, but it has been removed or replaced, or the members refuse it."
          runbook: docs/operations/runbooks.md#kvbusnoderejected

      - alert: KvbusLinkDown
        expr: >-
          kvbus_member_state{state="down"}
          * on (job, namespace, instance) group_left (cluster) instance:kvbus_cluster:last == 1
          unless on (job, namespace, cluster) job_member:kvbus_member_down:most
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} has no link to {{ $labels.member }}, although both are up."
          runbook: docs/operations/runbooks.md#kvbuslinkdown

      - alert: KvbusQuorumFailures
        expr: >-
          sum by (job, namespace, cluster) (rate(kvbus_quorum_failures_total[5m])
          * on (job, namespace, instance) group_left (cluster) instance:kvbus_cluster:last)
          / sum by (job, namespace, cluster) (job_op_outcome:kvbus_requests:rate5m) > 0.01
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: "{{ $value | humanizePercentage }} of all operations in {{ $labels.cluster }} fail to reach their required quorum."
          runbook: docs/operations/runbooks.md#kvbusquorumfailures

      # A group is available while any member knows its leader, because that member forwards the others' operations.
      # Use the maximum, because a node that has just started without its data may not know of the loss yet.
      - alert: KvbusDataLost
        expr: >-
          max by (job, namespace, cluster) (kvbus_lost_partitions
          * on (job, namespace, instance) group_left (cluster) instance:kvbus_cluster:last) > 0
        labels: { severity: critical }
        annotations:
          summary: "{{ $value }} partitions of {{ $labels.cluster }} have lost a majority of their replicas."
          runbook: docs/operations/runbooks.md#kvbusdatalost

      - alert: KvbusNoLeader
        expr: >-
          count by (job, namespace, cluster) (max by (job, namespace, cluster, group) (kvbus_raft_group_has_leader
          * on (job, namespace, instance) group_left (cluster) instance:kvbus_cluster:last) == 0)
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $value }} Raft groups of {{ $labels.cluster }} have no leader, so operations on their CP keys are rejected."
          runbook: docs/operations/runbooks.md#kvbusnoleader

      - alert: KvbusOverloaded
        expr: sum without (keyspace) (rate(kvbus_keyspace_refused_total[5m])) > 0 or rate(kvbus_shed_total[5m]) > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: '{{ $labels.instance }} is overloaded and rejects {{ if lt $value 0.01 }}fewer than 0.01{{ else }}{{ printf "%.2f" $value }}{{ end }} operations per second.'
          runbook: docs/operations/runbooks.md#kvbusoverloaded

      - alert: KvbusSlowRequests
        expr: max by (job, namespace, cluster) (job_op:kvbus_request_seconds:p99_5m > 0.5)
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "The p99 latency of some operations in {{ $labels.cluster }} is {{ $value | humanizeDuration }}."
          runbook: docs/operations/runbooks.md#kvbusslowrequests

      - alert: KvbusSlowDiskSyncs
        expr: instance:kvbus_wal_fsync_seconds:p99_5m > 0.5
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "The p99 fsync latency of {{ $labels.instance }} is {{ $value | humanizeDuration }}."
          runbook: docs/operations/runbooks.md#kvbusslowdisksyncs

      # The data takes more than 80% of the space that it can use. The memory engine has no tables.
      - alert: KvbusDiskFilling
        expr: >-
          clamp_min(kvbus_disk_free_bytes - kvbus_disk_reserve_bytes
          < (kvbus_log_bytes + sum without (level) (kvbus_sstable_bytes) or kvbus_log_bytes) / 4, 0)
          unless kvbus_read_only == 1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "The disk of {{ $labels.instance }} has room for only {{ $value | humanize1024 }}B of new data."
          runbook: docs/operations/runbooks.md#kvbusdiskfilling

      - alert: KvbusReadOnly
        expr: kvbus_read_only == 1 unless kvbus_fsync_wait_seconds >= 5
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} is read-only and rejects writes."
          runbook: docs/operations/runbooks.md#kvbusreadonly

      - alert: KvbusQuotaFilling
        expr: >-
          max by (job, namespace, cluster, keyspace) (kvbus_keyspace_stored_bytes / kvbus_keyspace_quota_bytes
          * on (job, namespace, instance) group_left (cluster) instance:kvbus_cluster:last) > 0.8
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "Keyspace {{ $labels.keyspace }} uses {{ $value | humanizePercentage }} of its quota, and refuses new data above 100%."
          runbook: docs/operations/runbooks.md#kvbusquotafilling

      - alert: KvbusClockWrong
        expr: abs(kvbus_clock_offset_seconds) > 2
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "The clock of {{ $labels.instance }} differs from the cluster time by {{ $value | humanizeDuration }}."
          runbook: docs/operations/runbooks.md#kvbusclockwrong

      - alert: KvbusClockUnconfirmed
        expr: kvbus_clock_confirmed == 0 unless kvbus_rejected == 1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} cannot confirm the time and removes no expired data."
          runbook: docs/operations/runbooks.md#kvbusclockunconfirmed

      - alert: KvbusDamagedTables
        expr: kvbus_damaged_tables > 0
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} has {{ $value }} corrupt tables that it cannot read."
          runbook: docs/operations/runbooks.md#kvbusdamagedtables

      - alert: KvbusMaintenanceFails
        expr: increase(kvbus_maintenance_failures_total[10m]) > 0 or increase(kvbus_job_errors_total[10m]) > 0
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "Flushes, compactions or other jobs of {{ $labels.instance }} are failing repeatedly."
          runbook: docs/operations/runbooks.md#kvbusmaintenancefails

      - alert: KvbusCannotFlush
        expr: kvbus_flush_wait_seconds >= 30 unless kvbus_read_only == 1 unless kvbus_fsync_wait_seconds >= 5
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} has been unable to flush for {{ $value | humanizeDuration }}."
          runbook: docs/operations/runbooks.md#kvbuscannotflush

      - alert: KvbusCompactionBehind
        expr: kvbus_level0_depth > 16 or kvbus_frozen_memtables > 3
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} is throttling writes because flushes or compactions are falling behind."
          runbook: docs/operations/runbooks.md#kvbuscompactionbehind

      - alert: KvbusJobsMissed
        expr: rate(kvbus_jobs_missed_total[5m]) > 0.1
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "The event loop of {{ $labels.instance }} stalls for seconds at a time."
          runbook: docs/operations/runbooks.md#kvbusjobsmissed

      # Pending hints are expected while a member is down, and another alert covers that case.
      - alert: KvbusCopiesNotHandedOver
        expr: >-
          (kvbus_hints_pending > 0 or kvbus_fallback_partitions > 0)
          * on (job, namespace, instance) group_left (cluster) instance:kvbus_cluster:last
          unless on (job, namespace, cluster) kvbus_member_state{state="down"}
          * on (job, namespace, instance) group_left (cluster) instance:kvbus_cluster:last == 1
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} has not handed off its data for other nodes, although all members are up."
          runbook: docs/operations/runbooks.md#kvbuscopiesnothandedover

      - alert: KvbusCollectionBehind
        expr: kvbus_collection_lag_seconds > 900
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} is {{ $value | humanizeDuration }} behind in removing deleted and expired keys ({{ $labels.mode }})."
          runbook: docs/operations/runbooks.md#kvbuscollectionbehind

      - alert: KvbusFillingForLong
        expr: kvbus_filling == 1
        for: 1h
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} has been rebuilding its data for more than an hour."
          runbook: docs/operations/runbooks.md#kvbusfillingforlong

      # Use the minimum, because a node behind a network partition keeps reporting its last known value.
      - alert: KvbusMovingForLong
        expr: >-
          min by (job, namespace, cluster) (kvbus_moving_replicas
          * on (job, namespace, instance) group_left (cluster) instance:kvbus_cluster:last) > 0
        for: 1h
        labels: { severity: warning }
        annotations:
          summary: "Rebalancing in {{ $labels.cluster }} has run for more than an hour, and {{ $value }} replicas have yet to move."
          runbook: docs/operations/runbooks.md#kvbusmovingforlong

      - alert: KvbusStrangerAtPeerPort
        expr: sum by (job, namespace, instance) (increase(kvbus_refused_connections_total{port!="client"}[10m])) > 0
        labels: { severity: warning }
        annotations:
          summary: "A process without the cluster's credentials is connecting to the peer or gossip port of {{ $labels.instance }}."
          runbook: docs/operations/runbooks.md#kvbusstrangeratpeerport

      - alert: KvbusAccessRulesUnreadable
        expr: kvbus_access_rules_unreadable == 1
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} cannot read its credentials files. It applies its previous access rules, and could not start again."
          runbook: docs/operations/runbooks.md#kvbusaccessrulesunreadable

      - alert: KvbusAccessRulesDiffer
        expr: >-
          count by (job, namespace, cluster) (count_values by (job, namespace, cluster) ("digest", kvbus_access_rules_digest
          * on (job, namespace, instance) group_left (cluster) instance:kvbus_cluster:last)) > 1
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "The members of {{ $labels.cluster }} apply {{ $value }} different versions of the access rules."
          runbook: docs/operations/runbooks.md#kvbusaccessrulesdiffer

      # A node forgets the time when it restarts, so the rule looks back 30 days.
      - alert: KvbusBackupTooOld
        expr: >-
          time() - max_over_time(job:kvbus_last_backup_timestamp_seconds:max[30d]) > 26 * 3600
          and on (job, namespace, cluster) instance:kvbus_cluster:last
        labels: { severity: warning }
        annotations:
          summary: "The last complete backup of {{ $labels.cluster }} began {{ $value | humanizeDuration }} ago."
          runbook: docs/operations/runbooks.md#kvbusbackuptooold

      # A cluster without a follower never alerts. Nodes export the metric only while the keyspace has a history.
      - alert: KvbusArchiveTooOld
        expr: >-
          time() - last_over_time(job_keyspace:kvbus_last_archive_timestamp_seconds:max[30d]) > 300
          and on (job, namespace, cluster, keyspace) (kvbus_last_archive_timestamp_seconds
          * on (job, namespace, instance) group_left (cluster) instance:kvbus_cluster:last)
        labels: { severity: warning }
        annotations:
          summary: "The archive of {{ $labels.keyspace }} in {{ $labels.cluster }} is {{ $value | humanizeDuration }} old."
          runbook: docs/operations/runbooks.md#kvbusarchivetooold

      # kvbus init --backup-to writes the first series to backups.yml. A cluster without a schedule never alerts.
      - alert: KvbusBackupMissing
        expr: >-
          job:kvbus_cluster:expected and on (cluster) cluster:kvbus_backups:scheduled
          unless on (job, namespace, cluster) max_over_time(job:kvbus_last_backup_timestamp_seconds:max[30d])
        for: 26h
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.cluster }} has scheduled backups, but none is known to have completed."
          runbook: docs/operations/runbooks.md#kvbusbackupmissing
