# promtool test rules grafana/rules_test.yml: checks that each alert fires when it should, not earlier, and without
# other alerts. A test with only one cluster may omit the label cluster of kvbus_build_info.
rule_files: [rules/kvbus.yml]
evaluation_interval: 1m

tests:
  - name: no node responds
    interval: 1m
    input_series: [{ series: 'kvbus_build_info{job="kv", instance="n1"}', values: "1 1 stale" }]
    promql_expr_test:
      - { eval_time: 3m, expr: 'ALERTS{alertstate="firing"}' }
      - eval_time: 4m
        expr: ALERTS{alertstate="firing"}
        exp_samples: [{ labels: 'ALERTS{alertname="KvbusNoNodeAnswers", alertstate="firing", severity="critical"}', value: 1 }]

  - name: one Raft group has no leader, and a member of another group has no link to its leader
    interval: 1m
    input_series:
      - { series: 'kvbus_build_info{job="kv", instance="n1", cluster="blue"}', values: "1x20" }
      - { series: 'kvbus_build_info{job="kv", instance="n2", cluster="blue"}', values: "1x20" }
      - { series: 'kvbus_build_info{job="kv", instance="n1green", cluster="green"}', values: "1x20" }
      - { series: 'kvbus_raft_group_has_leader{job="kv", instance="n1", group="0"}', values: "0x20" }
      - { series: 'kvbus_raft_group_has_leader{job="kv", instance="n2", group="0"}', values: "1x20" }
      - { series: 'kvbus_raft_group_has_leader{job="kv", instance="n1", group="8"}', values: "1 1 0x4 1x10" }
      - { series: 'kvbus_raft_group_has_leader{job="kv", instance="n2", group="8"}', values: "1 1 0x4 1x10" }
      - { series: 'kvbus_raft_group_has_leader{job="kv", instance="n1green", group="8"}', values: "1x20" }
    promql_expr_test:
      - { eval_time: 2m, expr: 'ALERTS{alertstate="firing"}' }
      - eval_time: 4m
        expr: ALERTS{alertstate="firing"}
        exp_samples:
          - labels: ALERTS{alertname="KvbusNoLeader", alertstate="firing", severity="critical", job="kv", cluster="blue"}
            value: 1
      - { eval_time: 9m, expr: ALERTS }

  - name: data is lost in one of two clusters until the loss is accepted
    interval: 1m
    input_series:
      - { series: 'kvbus_build_info{job="kv", instance="n1", cluster="blue"}', values: "1x20" }
      - { series: 'kvbus_build_info{job="kv", instance="n2", cluster="blue"}', values: "1x20" }
      - { series: 'kvbus_build_info{job="kv", instance="n1green", cluster="green"}', values: "1x20" }
      - { series: 'kvbus_lost_partitions{job="kv", instance="n1"}', values: "0 0 32x4 0x10" }
      - { series: 'kvbus_lost_partitions{job="kv", instance="n2"}', values: "0 0 0 32x3 0x10" }
      - { series: 'kvbus_lost_partitions{job="kv", instance="n1green"}', values: "0x20" }
    promql_expr_test:
      - { eval_time: 1m, expr: ALERTS }
      - eval_time: 2m
        expr: ALERTS{alertstate="firing"}
        exp_samples:
          - labels: ALERTS{alertname="KvbusDataLost", alertstate="firing", severity="critical", job="kv", cluster="blue"}
            value: 1
      - { eval_time: 8m, expr: ALERTS }

  - name: a member dies and comes back
    interval: 1m
    input_series:
      - { series: 'kvbus_build_info{job="kv", instance="n1"}', values: "1x20" }
      - { series: 'kvbus_build_info{job="kv", instance="n2"}', values: "1 1 stale _x4 1x5" }
      - { series: 'kvbus_build_info{job="kv", instance="n3"}', values: "1x20" }
      - { series: 'kvbus_member_state{job="kv", instance="n1", member="n2", state="down"}', values: "0 0 1x5 0x5" }
      - { series: 'kvbus_member_state{job="kv", instance="n2", member="n2", state="down"}', values: "0 0 stale _x4 0x5" }
      - { series: 'kvbus_member_state{job="kv", instance="n3", member="n2", state="down"}', values: "0 0 1x5 0x5" }
      # Hints for a member that is down do not raise a separate alert.
      - { series: 'kvbus_hints_pending{job="kv", instance="n1"}', values: "0 0 7x5 0x5" }
    promql_expr_test:
      - { eval_time: 2m, expr: 'ALERTS{alertstate="firing"}' }
      - eval_time: 3m
        expr: ALERTS{alertstate="firing"}
        exp_samples:
          - labels: ALERTS{alertname="KvbusMemberDown", alertstate="firing", severity="critical", job="kv", member="n2"}
            value: 1
      - { eval_time: 9m, expr: ALERTS }

  - name: a member is isolated by a network partition, and its peers report it
    interval: 1m
    input_series:
      - { series: 'kvbus_build_info{job="kv", instance="n1"}', values: "1x20" }
      - { series: 'kvbus_build_info{job="kv", instance="n2"}', values: "1x20" }
      - { series: 'kvbus_build_info{job="kv", instance="n3"}', values: "1x20" }
      - { series: 'kvbus_member_state{job="kv", instance="n1", member="n2", state="down"}', values: "1x20" }
      - { series: 'kvbus_member_state{job="kv", instance="n1", member="n1", state="down"}', values: "0x20" }
      - { series: 'kvbus_member_state{job="kv", instance="n2", member="n1", state="down"}', values: "1x20" }
      - { series: 'kvbus_member_state{job="kv", instance="n2", member="n2", state="down"}', values: "0x20" }
      - { series: 'kvbus_gossip_status{job="kv", instance="n1", member="n2", status="down"}', values: "1x20" }
      - { series: 'kvbus_gossip_status{job="kv", instance="n2", member="n2", status="down"}', values: "0x20" }
      - { series: 'kvbus_gossip_status{job="kv", instance="n3", member="n2", status="down"}', values: "1x20" }
      - { series: 'kvbus_gossip_status{job="kv", instance="n1", member="n1", status="down"}', values: "0x20" }
      - { series: 'kvbus_gossip_status{job="kv", instance="n2", member="n1", status="down"}', values: "1x20" }
      - { series: 'kvbus_gossip_status{job="kv", instance="n3", member="n1", status="down"}', values: "0x20" }
    promql_expr_test:
      - eval_time: 5m
        expr: sum by (alertname, member) (ALERTS{alertstate="firing"})
        exp_samples: [{ labels: '{alertname="KvbusMemberDown", member="n2"}', value: 1 }]

  - name: one member is blocked, and another waits for an fsync
    interval: 1m
    input_series:
      - { series: 'kvbus_build_info{job="kv", instance="a", node="n1"}', values: "1x20" }
      - { series: 'kvbus_build_info{job="kv", instance="b", node="n2"}', values: "1x20" }
      - { series: 'kvbus_member_state{job="kv", instance="a", member="n3", state="silent"}', values: "1x20" }
      - { series: 'kvbus_member_state{job="kv", instance="b", member="n3", state="silent"}', values: "1x20" }
      - { series: 'kvbus_member_state{job="kv", instance="a", member="n1", state="silent"}', values: "0x20" }
      - { series: 'kvbus_member_state{job="kv", instance="b", member="n1", state="silent"}', values: "1x20" }
      - { series: 'kvbus_gossip_status{job="kv", instance="a", member="n3", status="down"}', values: "1x20" }
      - { series: 'kvbus_gossip_status{job="kv", instance="b", member="n3", status="down"}', values: "1x20" }
      - { series: 'kvbus_member_condition{job="kv", instance="a", member="n3", condition="flapping"}', values: "1x20" }
      - { series: 'kvbus_member_condition{job="kv", instance="b", member="n3", condition="flapping"}', values: "1x20" }
      - { series: 'kvbus_read_only{job="kv", instance="b"}', values: "1x20" }
      - { series: 'kvbus_flush_wait_seconds{job="kv", instance="b"}', values: "0+60x20" }
      - { series: 'kvbus_fsync_wait_seconds{job="kv", instance="a"}', values: "0.2x20" }
      - { series: 'kvbus_fsync_wait_seconds{job="kv", instance="b"}', values: "0+60x20" }
    promql_expr_test:
      - eval_time: 5m
        expr: sum by (alertname, member) (ALERTS{alertstate="firing"})
        exp_samples:
          - { labels: '{alertname="KvbusMemberHung", member="n2"}', value: 1 }
          - { labels: '{alertname="KvbusMemberHung", member="n3"}', value: 1 }

  - name: n3 flaps and blames its peers, n4 is slow, n5 is restarted repeatedly and n1 cannot flush
    interval: 1m
    input_series:
      - { series: 'kvbus_build_info{job="kv", instance="n1"}', values: "1x20" }
      - { series: 'kvbus_build_info{job="kv", instance="n2"}', values: "1x20" }
      - { series: 'kvbus_build_info{job="kv", instance="n3"}', values: "1x20" }
      - { series: 'kvbus_member_condition{job="kv", instance="n1", member="n3", condition="flapping"}', values: "1x20" }
      - { series: 'kvbus_member_condition{job="kv", instance="n2", member="n3", condition="flapping"}', values: "1x20" }
      - { series: 'kvbus_member_condition{job="kv", instance="n3", member="n1", condition="flapping"}', values: "1x20" }
      - { series: 'kvbus_member_condition{job="kv", instance="n2", member="n1", condition="flapping"}', values: "0x20" }
      - { series: 'kvbus_member_condition{job="kv", instance="n1", member="n4", condition="slow"}', values: "1x20" }
      - { series: 'kvbus_member_condition{job="kv", instance="n1", member="n5", condition="restarting"}', values: "1x20" }
      - { series: 'kvbus_flush_wait_seconds{job="kv", instance="n1"}', values: "0+60x20" }
      - { series: 'kvbus_flush_wait_seconds{job="kv", instance="n2"}', values: "2x20" }
    promql_expr_test:
      - eval_time: 5m
        expr: sum by (alertname, severity, member, instance) (ALERTS{alertstate="firing"})
        exp_samples:
          - { labels: '{alertname="KvbusMemberFlapping", severity="critical", member="n3"}', value: 1 }
          - { labels: '{alertname="KvbusMemberSlow", severity="warning", member="n4"}', value: 1 }
          - { labels: '{alertname="KvbusMemberRestarting", severity="warning", member="n5"}', value: 1 }
          - { labels: '{alertname="KvbusCannotFlush", severity="warning", instance="n1"}', value: 1 }

  - name: two of three members keep crashing, and only the third remembers it
    interval: 1m
    input_series:
      - { series: 'kvbus_build_info{job="kv", instance="n1"}', values: "1x20" }
      - { series: 'kvbus_build_info{job="kv", instance="n3"}', values: "1x20" }
      - { series: 'kvbus_member_condition{job="kv", instance="n1", member="n2", condition="crashing"}', values: "1x20" }
      - { series: 'kvbus_member_condition{job="kv", instance="n3", member="n2", condition="crashing"}', values: "0x20" }
      - { series: 'kvbus_member_condition{job="kv", instance="n3", member="n1", condition="crashing"}', values: "0x20" }
    promql_expr_test:
      - eval_time: 5m
        expr: sum by (alertname, member) (ALERTS{alertstate="firing"})
        exp_samples: [{ labels: '{alertname="KvbusMemberFlapping", member="n2"}', value: 1 }]

  - name: a new member is scraped only after a quarter of an hour
    interval: 1m
    input_series:
      - { series: 'kvbus_build_info{job="kv", instance="a", node="n1", cluster="blue"}', values: "1x20" }
      - { series: 'kvbus_build_info{job="kv", instance="b", node="n2", cluster="blue"}', values: "_x15 1x5" }
      - { series: 'kvbus_member_state{job="kv", instance="a", member="n1", state="up"}', values: "1x20" }
      - { series: 'kvbus_member_state{job="kv", instance="a", member="n2", state="up"}', values: "1x20" }
    promql_expr_test:
      - { eval_time: 9m, expr: 'ALERTS{alertstate="firing"}' }
      - eval_time: 11m
        expr: sum by (alertname, member) (ALERTS{alertstate="firing"})
        exp_samples: [{ labels: '{alertname="KvbusMemberNotScraped", member="n2"}', value: 1 }]
      - { eval_time: 16m, expr: ALERTS }

  - name: a removed machine boots and is still a target
    interval: 1m
    input_series:
      - { series: 'kvbus_build_info{job="kv", instance="a", node="n1", cluster="blue"}', values: "1x20" }
      - { series: 'kvbus_build_info{job="kv", instance="b", node="n2", cluster="blue"}', values: "1x20" }
      - { series: 'kvbus_rejected{job="kv", instance="a"}', values: "0x20" }
      - { series: 'kvbus_rejected{job="kv", instance="b"}', values: "1x20" }
      - { series: 'kvbus_clock_confirmed{job="kv", instance="b"}', values: "0x20" }
      - { series: 'kvbus_member_state{job="kv", instance="a", member="n1", state="down"}', values: "0x20" }
      - { series: 'kvbus_member_state{job="kv", instance="b", member="n1", state="down"}', values: "1x20" }
    promql_expr_test:
      - eval_time: 11m
        expr: sum by (alertname, instance) (ALERTS{alertstate="firing"})
        exp_samples: [{ labels: '{alertname="KvbusNodeRejected", instance="b"}', value: 1 }]

  - name: a link is down between two running members
    interval: 1m
    input_series:
      - { series: 'kvbus_build_info{job="kv", instance="n1"}', values: "1x20" }
      - { series: 'kvbus_build_info{job="kv", instance="n2"}', values: "1x20" }
      - { series: 'kvbus_build_info{job="kv", instance="n3"}', values: "1x20" }
      - { series: 'kvbus_member_state{job="kv", instance="n1", member="n2", state="down"}', values: "1x20" }
      - { series: 'kvbus_member_state{job="kv", instance="n2", member="n2", state="down"}', values: "0x20" }
      - { series: 'kvbus_member_state{job="kv", instance="n3", member="n2", state="down"}', values: "0x20" }
    promql_expr_test:
      - eval_time: 5m
        expr: ALERTS{alertstate="firing"}
        exp_samples:
          - labels: >-
              ALERTS{alertname="KvbusLinkDown", alertstate="firing", severity="warning", job="kv", instance="n1",
              member="n2", state="down"}
            value: 1

  - name: strict quorums fail, load is shed, fsyncs are slow and jobs are missed
    interval: 1m
    input_series:
      - { series: 'kvbus_build_info{job="kv", instance="n1"}', values: "1x40" }
      - { series: 'kvbus_build_info{job="kv", instance="n2"}', values: "1x40" }
      - { series: 'kvbus_build_info{job="other", instance="n1"}', values: "1x40" }
      - { series: 'kvbus_request_seconds_count{job="kv", instance="n1", op="get", outcome="ok"}', values: "0+600x40" }
      - { series: 'kvbus_quorum_failures_total{job="kv", instance="n1", reason="no_quorum"}', values: "0+12x40" }
      - { series: 'kvbus_quorum_failures_total{job="other", instance="n1", reason="no_quorum"}', values: "0+1x40" }
      - { series: 'kvbus_request_seconds_count{job="other", instance="n1", op="get", outcome="ok"}', values: "0+600x40" }
      - { series: 'kvbus_shed_total{job="kv", instance="n1"}', values: "0+60x40" }
      - { series: 'kvbus_shed_total{job="kv", instance="n2"}', values: "60x40" }
      - { series: 'kvbus_wal_fsync_seconds_bucket{job="kv", instance="n1", le="0.5"}', values: "0+90x40" }
      - { series: 'kvbus_wal_fsync_seconds_bucket{job="kv", instance="n1", le="1.0"}', values: "0+100x40" }
      - { series: 'kvbus_wal_fsync_seconds_bucket{job="kv", instance="n1", le="+Inf"}', values: "0+100x40" }
      - { series: 'kvbus_wal_fsync_seconds_bucket{job="kv", instance="n2", le="0.5"}', values: "0+100x40" }
      - { series: 'kvbus_wal_fsync_seconds_bucket{job="kv", instance="n2", le="+Inf"}', values: "0+100x40" }
      - { series: 'kvbus_jobs_missed_total{job="kv", instance="n1"}', values: "0+30x40" }
      - { series: 'kvbus_jobs_missed_total{job="kv", instance="n2"}', values: "0 3x40" }
    promql_expr_test:
      - eval_time: 30m
        expr: sum by (alertname, job, instance) (ALERTS{alertstate="firing"})
        exp_samples:
          - { labels: '{alertname="KvbusQuorumFailures", job="kv"}', value: 1 }
          - { labels: '{alertname="KvbusOverloaded", job="kv", instance="n1"}', value: 1 }
          - { labels: '{alertname="KvbusSlowDiskSyncs", job="kv", instance="n1"}', value: 1 }
          - { labels: '{alertname="KvbusJobsMissed", job="kv", instance="n1"}', value: 1 }

  - name: a node has storage problems
    interval: 1m
    input_series:
      - { series: 'kvbus_build_info{job="kv", instance="n1"}', values: "1x40" }
      - { series: 'kvbus_build_info{job="kv", instance="n2"}', values: "1x40" }
      - { series: 'kvbus_read_only{job="kv", instance="n1"}', values: "1x40" }
      - { series: 'kvbus_read_only{job="kv", instance="n2"}', values: "0x40" }
      - { series: 'kvbus_damaged_tables{job="kv", instance="n1"}', values: "2x40" }
      - { series: 'kvbus_damaged_tables{job="kv", instance="n2"}', values: "0x40" }
      - { series: 'kvbus_maintenance_failures_total{job="kv", instance="n1"}', values: "0+1x40" }
      - { series: 'kvbus_maintenance_failures_total{job="kv", instance="n2"}', values: "0 0 1x40" }
      - { series: 'kvbus_job_errors_total{job="kv", instance="n1"}', values: "0x40" }
      - { series: 'kvbus_job_errors_total{job="kv", instance="n2"}', values: "0x40" }
      - { series: 'kvbus_level0_depth{job="kv", instance="n1"}', values: "17x40" }
      - { series: 'kvbus_level0_depth{job="kv", instance="n2"}', values: "16x40" }
      - { series: 'kvbus_frozen_memtables{job="kv", instance="n2"}', values: "3x40" }
    promql_expr_test:
      - eval_time: 30m
        expr: sum by (alertname, instance) (ALERTS{alertstate="firing"})
        exp_samples:
          - { labels: '{alertname="KvbusReadOnly", instance="n1"}', value: 1 }
          - { labels: '{alertname="KvbusDamagedTables", instance="n1"}', value: 1 }
          - { labels: '{alertname="KvbusMaintenanceFails", instance="n1"}', value: 1 }
          - { labels: '{alertname="KvbusCompactionBehind", instance="n1"}', value: 1 }

  - name: disks fill up, with tables (n1), with room left (n2), without tables (n3) and completely (n4)
    interval: 1m
    input_series:
      - { series: 'kvbus_disk_free_bytes{job="kv", instance="n1"}', values: "30x10" }
      - { series: 'kvbus_disk_reserve_bytes{job="kv", instance="n1"}', values: "20x10" }
      - { series: 'kvbus_log_bytes{job="kv", instance="n1"}', values: "10x10" }
      - { series: 'kvbus_sstable_bytes{job="kv", instance="n1", level="0"}', values: "30x10" }
      - { series: 'kvbus_sstable_bytes{job="kv", instance="n1", level="1"}', values: "30x10" }
      - { series: 'kvbus_disk_free_bytes{job="kv", instance="n2"}', values: "40x10" }
      - { series: 'kvbus_disk_reserve_bytes{job="kv", instance="n2"}', values: "20x10" }
      - { series: 'kvbus_log_bytes{job="kv", instance="n2"}', values: "0x10" }
      - { series: 'kvbus_sstable_bytes{job="kv", instance="n2", level="0"}', values: "30x10" }
      - { series: 'kvbus_sstable_bytes{job="kv", instance="n2", level="1"}', values: "30x10" }
      - { series: 'kvbus_disk_free_bytes{job="kv", instance="n3"}', values: "30x10" }
      - { series: 'kvbus_disk_reserve_bytes{job="kv", instance="n3"}', values: "20x10" }
      - { series: 'kvbus_log_bytes{job="kv", instance="n3"}', values: "70x10" }
      - { series: 'kvbus_disk_free_bytes{job="kv", instance="n4"}', values: "10x10" }
      - { series: 'kvbus_disk_reserve_bytes{job="kv", instance="n4"}', values: "20x10" }
      - { series: 'kvbus_log_bytes{job="kv", instance="n4"}', values: "90x10" }
      - { series: 'kvbus_read_only{job="kv", instance="n4"}', values: "1x10" }
      - { series: 'kvbus_build_info{job="kv", instance="n4"}', values: "1x10" }
    promql_expr_test:
      - eval_time: 8m
        expr: sum by (alertname, instance) (ALERTS{alertstate="firing"})
        exp_samples:
          - { labels: '{alertname="KvbusDiskFilling", instance="n1"}', value: 1 }
          - { labels: '{alertname="KvbusDiskFilling", instance="n3"}', value: 1 }
          - { labels: '{alertname="KvbusReadOnly", instance="n4"}', value: 1 }

  - name: one keyspace nears its quota on one node, one has room, and one has no quota
    interval: 1m
    input_series:
      - { series: 'kvbus_build_info{job="kv", instance="n1", cluster="c"}', values: "1x10" }
      - { series: 'kvbus_build_info{job="kv", instance="n2", cluster="c"}', values: "1x10" }
      - { series: 'kvbus_keyspace_stored_bytes{job="kv", instance="n1", keyspace="logs"}', values: "90x10" }
      - { series: 'kvbus_keyspace_quota_bytes{job="kv", instance="n1", keyspace="logs"}', values: "100x10" }
      - { series: 'kvbus_keyspace_stored_bytes{job="kv", instance="n2", keyspace="logs"}', values: "10x10" }
      - { series: 'kvbus_keyspace_quota_bytes{job="kv", instance="n2", keyspace="logs"}', values: "100x10" }
      - { series: 'kvbus_keyspace_stored_bytes{job="kv", instance="n1", keyspace="shop"}', values: "70x10" }
      - { series: 'kvbus_keyspace_quota_bytes{job="kv", instance="n1", keyspace="shop"}', values: "100x10" }
      - { series: 'kvbus_keyspace_stored_bytes{job="kv", instance="n1", keyspace="default"}', values: "900x10" }
    promql_expr_test:
      - { eval_time: 1m, expr: 'ALERTS{alertstate="firing"}' }
      - eval_time: 5m
        expr: sum by (alertname, keyspace) (ALERTS{alertstate="firing"})
        exp_samples: [{ labels: '{alertname="KvbusQuotaFilling", keyspace="logs"}', value: 1 }]
    alert_rule_test:
      - eval_time: 5m
        alertname: KvbusQuotaFilling
        exp_alerts:
          - exp_labels: { severity: warning, job: kv, cluster: c, keyspace: logs }
            exp_annotations:
              summary: Keyspace logs uses 90% of its quota, and refuses new data above 100%.
              runbook: docs/operations/runbooks.md#kvbusquotafilling

  - name: jobs fail on a node whose engine has no maintenance metrics
    interval: 1m
    input_series:
      - { series: 'kvbus_build_info{job="kv", instance="n1"}', values: "1x40" }
      - { series: 'kvbus_job_errors_total{job="kv", instance="n1"}', values: "0+1x40" }
    promql_expr_test:
      - eval_time: 30m
        expr: sum by (alertname, instance) (ALERTS{alertstate="firing"})
        exp_samples: [{ labels: '{alertname="KvbusMaintenanceFails", instance="n1"}', value: 1 }]

  - name: one cluster rebalances for an hour, and a node of another cluster is isolated
    interval: 1m
    input_series:
      - { series: 'kvbus_build_info{job="kv", instance="blue1", cluster="blue"}', values: "1x70" }
      - { series: 'kvbus_build_info{job="kv", instance="blue2", cluster="blue"}', values: "1x70" }
      - { series: 'kvbus_build_info{job="kv", instance="green1", cluster="green"}', values: "1x70" }
      - { series: 'kvbus_build_info{job="kv", instance="green2", cluster="green"}', values: "1x70" }
      - { series: 'kvbus_moving_replicas{job="kv", instance="blue1"}', values: "48x30 9x40" }
      - { series: 'kvbus_moving_replicas{job="kv", instance="blue2"}', values: "48x30 9x40" }
      - { series: 'kvbus_moving_replicas{job="kv", instance="green1"}', values: "48x5 0x65" }
      - { series: 'kvbus_moving_replicas{job="kv", instance="green2"}', values: "48x70" }
    promql_expr_test:
      - { eval_time: 59m, expr: 'ALERTS{alertstate="firing"}' }
      - eval_time: 61m
        expr: sum by (alertname, cluster) (ALERTS{alertstate="firing"})
        exp_samples: [{ labels: '{alertname="KvbusMovingForLong", cluster="blue"}', value: 1 }]

  - name: the collection backlog grows in one mode and stays level in the other
    interval: 1m
    input_series:
      - { series: 'kvbus_build_info{job="kv", instance="n1"}', values: "1x30" }
      - { series: 'kvbus_collection_lag_seconds{job="kv", instance="n1", mode="ap"}', values: "0+60x30" }
      - { series: 'kvbus_collection_lag_seconds{job="kv", instance="n1", mode="cp"}', values: "150x30" }
    promql_expr_test:
      - { eval_time: 19m, expr: 'ALERTS{alertstate="firing"}' }
      - eval_time: 22m
        expr: sum by (alertname, instance, mode) (ALERTS{alertstate="firing"})
        exp_samples: [{ labels: '{alertname="KvbusCollectionBehind", instance="n1", mode="ap"}', value: 1 }]

  - name: hinted handoff makes no progress although all members are up
    interval: 1m
    input_series:
      - { series: 'kvbus_build_info{job="kv", instance="n1"}', values: "1x70" }
      - { series: 'kvbus_build_info{job="kv", instance="n2"}', values: "1x70" }
      - { series: 'kvbus_member_state{job="kv", instance="n1", member="n2", state="down"}', values: "0x70" }
      - { series: 'kvbus_hints_pending{job="kv", instance="n1"}', values: "0x70" }
      - { series: 'kvbus_fallback_partitions{job="kv", instance="n1"}', values: "3x70" }
      - { series: 'kvbus_filling{job="kv", instance="n2"}', values: "1x70" }
    promql_expr_test:
      - { eval_time: 14m, expr: 'ALERTS{alertstate="firing"}' }
      - eval_time: 61m
        expr: sum by (alertname, instance) (ALERTS{alertstate="firing"})
        exp_samples:
          - { labels: '{alertname="KvbusCopiesNotHandedOver", instance="n1"}', value: 1 }
          - { labels: '{alertname="KvbusFillingForLong", instance="n2"}', value: 1 }

  - name: one cluster has a dead member, and another cluster in the same job has a link down
    interval: 1m
    input_series:
      - { series: 'kvbus_build_info{job="kv", instance="blue1", cluster="blue"}', values: "1x40" }
      - { series: 'kvbus_build_info{job="kv", instance="blue2", cluster="blue"}', values: "1x40" }
      - { series: 'kvbus_build_info{job="kv", instance="blue3", cluster="blue"}', values: "1x40" }
      - { series: 'kvbus_build_info{job="kv", instance="green1", cluster="green"}', values: "1x40" }
      - { series: 'kvbus_build_info{job="kv", instance="green2", cluster="green"}', values: "1x40" }
      - { series: 'kvbus_build_info{job="kv", instance="green3", cluster="green"}', values: "1 stale" }
      - { series: 'kvbus_gossip_status{job="kv", instance="blue1", member="n3", status="down"}', values: "0x40" }
      - { series: 'kvbus_member_state{job="kv", instance="blue1", member="n2", state="down"}', values: "1x10 0x30" }
      - { series: 'kvbus_gossip_status{job="kv", instance="blue2", member="n3", status="down"}', values: "0x40" }
      - { series: 'kvbus_member_state{job="kv", instance="blue2", member="n1", state="down"}', values: "0x40" }
      - { series: 'kvbus_member_state{job="kv", instance="blue3", member="n2", state="down"}', values: "0x40" }
      - { series: 'kvbus_gossip_status{job="kv", instance="blue3", member="n3", status="down"}', values: "0x40" }
      - { series: 'kvbus_gossip_status{job="kv", instance="green1", member="n3", status="down"}', values: "1x40" }
      - { series: 'kvbus_member_state{job="kv", instance="green1", member="n3", state="down"}', values: "1x40" }
      - { series: 'kvbus_gossip_status{job="kv", instance="green2", member="n3", status="down"}', values: "1x40" }
      - { series: 'kvbus_member_state{job="kv", instance="green2", member="n3", state="down"}', values: "1x40" }
      - { series: 'kvbus_hints_pending{job="kv", instance="green1"}', values: "7x40" }
      - { series: 'kvbus_hints_pending{job="kv", instance="blue1"}', values: "7x40" }
    promql_expr_test:
      - eval_time: 5m
        expr: sum by (alertname, cluster, member) (ALERTS{alertstate="firing"})
        exp_samples:
          - { labels: '{alertname="KvbusMemberDown", cluster="green", member="n3"}', value: 1 }
          - { labels: '{alertname="KvbusLinkDown", cluster="blue", member="n2"}', value: 1 }
      - eval_time: 30m
        expr: sum by (alertname, cluster) (ALERTS{alertstate="firing"})
        exp_samples:
          - { labels: '{alertname="KvbusMemberDown", cluster="green"}', value: 1 }
          - { labels: '{alertname="KvbusCopiesNotHandedOver", cluster="blue"}', value: 1 }

  - name: strict quorums fail in the smaller of two clusters in one job
    interval: 1m
    input_series:
      - { series: 'kvbus_build_info{job="kv", instance="blue1", cluster="blue"}', values: "1x40" }
      - { series: 'kvbus_build_info{job="kv", instance="green1", cluster="green"}', values: "1x40" }
      - { series: 'kvbus_request_seconds_count{job="kv", instance="blue1", op="get", outcome="ok"}', values: "0+60000x40" }
      - { series: 'kvbus_quorum_failures_total{job="kv", instance="blue1", reason="no_quorum"}', values: "0x40" }
      - { series: 'kvbus_request_seconds_count{job="kv", instance="green1", op="get", outcome="ok"}', values: "0+60x40" }
      - { series: 'kvbus_quorum_failures_total{job="kv", instance="green1", reason="no_quorum"}', values: "0+30x40" }
    promql_expr_test:
      - eval_time: 30m
        expr: sum by (alertname, cluster) (ALERTS{alertstate="firing"})
        exp_samples: [{ labels: '{alertname="KvbusQuorumFailures", cluster="green"}', value: 1 }]
      - eval_time: 30m
        expr: sum by (cluster) (round(job_op_outcome:kvbus_requests:rate5m))
        exp_samples:
          - { labels: '{cluster="blue"}', value: 1000 }
          - { labels: '{cluster="green"}', value: 1 }

  - name: one of two clusters in a job fails completely, hours before its targets are removed
    interval: 1m
    input_series:
      - { series: 'kvbus_build_info{job="kv", instance="blue1", cluster="blue"}', values: "1x400" }
      - { series: 'up{job="kv", instance="blue1"}', values: "1x400" }
      - { series: 'kvbus_build_info{job="kv", instance="green1", cluster="green"}', values: "1 1 stale" }
      - { series: 'up{job="kv", instance="green1"}', values: "1 1 0x300 stale" }
      - { series: 'kvbus_build_info{job="kv", instance="green2", cluster="green"}', values: "1 1 stale" }
      - { series: 'up{job="kv", instance="green2"}', values: "1 1 0x300 stale" }
    promql_expr_test:
      - { eval_time: 3m, expr: 'ALERTS{alertstate="firing"}' }
      - eval_time: 300m
        expr: ALERTS{alertstate="firing"}
        exp_samples:
          - labels: ALERTS{alertname="KvbusNoNodeAnswers", alertstate="firing", severity="critical", job="kv", cluster="green"}
            value: 1
      - { eval_time: 305m, expr: ALERTS }

  - name: all nodes in one namespace die, and another namespace has a cluster and instances of the same names
    interval: 1m
    input_series:
      - { series: 'kvbus_build_info{job="kv", namespace="staging", instance="n1", cluster="kvbus"}', values: "1x20" }
      - { series: 'up{job="kv", namespace="staging", instance="n1"}', values: "1x20" }
      - { series: 'kvbus_build_info{job="kv", namespace="prod", instance="n1", cluster="kvbus"}', values: "1 1 stale" }
      - { series: 'up{job="kv", namespace="prod", instance="n1"}', values: "1 1 0x18" }
    promql_expr_test:
      - eval_time: 10m
        expr: sum by (alertname, namespace, cluster) (ALERTS{alertstate="firing"})
        exp_samples: [{ labels: '{alertname="KvbusNoNodeAnswers", namespace="prod", cluster="kvbus"}', value: 1 }]

  - name: next to a live cluster, the pod of another is replaced after a gap, never starts, and is removed
    interval: 1m
    input_series:
      - { series: 'kvbus_build_info{job="kv", instance="blue1", cluster="blue"}', values: "1x50" }
      - { series: 'up{job="kv", instance="blue1"}', values: "1x50" }
      - { series: 'kvbus_build_info{job="kv", instance="blue2", cluster="blue"}', values: "1 1 stale" }
      - { series: 'up{job="kv", instance="blue2"}', values: "1 1 0x48" }
      - { series: 'kvbus_build_info{job="kv", instance="old", cluster="green"}', values: "1 1 stale" }
      - { series: 'up{job="kv", instance="old"}', values: "1 1 stale" }
      - { series: 'up{job="kv", instance="new"}', values: "_x20 0x20 stale" }
      - { series: 'kvbus_build_info{job="kv", namespace="deleted", instance="n1", cluster="green"}', values: "1 1 stale" }
    promql_expr_test:
      - eval_time: 35m
        expr: sum by (alertname, namespace, cluster) (ALERTS{alertstate="firing"})
        exp_samples: [{ labels: '{alertname="KvbusNoNodeAnswers", cluster="green"}', value: 1 }]
      - { eval_time: 45m, expr: ALERTS }

  - name: one of two clusters dies while Prometheus is not running
    interval: 1m
    input_series:
      - { series: 'kvbus_build_info{job="kv", instance="blue1", cluster="blue"}', values: "1 1 _x20 1x20" }
      - { series: 'up{job="kv", instance="blue1"}', values: "1 1 _x20 1x20" }
      - { series: 'kvbus_build_info{job="kv", instance="green1", cluster="green"}', values: "1 1" }
      - { series: 'up{job="kv", instance="green1"}', values: "1 1 _x20 0x20" }
    promql_expr_test:
      - eval_time: 35m
        expr: sum by (alertname, cluster) (ALERTS{alertstate="firing"})
        exp_samples: [{ labels: '{alertname="KvbusNoNodeAnswers", cluster="green"}', value: 1 }]

  - name: summaries show small figures without a prefix or a minus sign
    interval: 1m
    input_series:
      - { series: 'kvbus_shed_total{instance="n1"}', values: "0+1x20" }
      - { series: 'kvbus_disk_free_bytes{instance="n1"}', values: "10x20" }
      - { series: 'kvbus_disk_reserve_bytes{instance="n1"}', values: "20x20" }
      - { series: 'kvbus_log_bytes{instance="n1"}', values: "90x20" }
    alert_rule_test:
      - eval_time: 15m
        alertname: KvbusOverloaded
        exp_alerts:
          - exp_labels: { severity: warning, instance: n1 }
            exp_annotations:
              summary: n1 is overloaded and rejects 0.02 operations per second.
              runbook: docs/operations/runbooks.md#kvbusoverloaded
      - eval_time: 15m
        alertname: KvbusDiskFilling
        exp_alerts:
          - exp_labels: { severity: warning, instance: n1 }
            exp_annotations:
              summary: The disk of n1 has room for only 0B of new data.
              runbook: docs/operations/runbooks.md#kvbusdiskfilling

  - name: puts are slow and refused in one namespace, and a busier namespace has one slow request
    interval: 1m
    input_series:
      - { series: 'kvbus_build_info{job="kv", namespace="prod", instance="n1", cluster="kvbus"}', values: "1x30" }
      - { series: 'kvbus_request_seconds_bucket{job="kv", namespace="prod", instance="n1", op="put", le="0.5"}', values: "0+90x30" }
      - { series: 'kvbus_request_seconds_bucket{job="kv", namespace="prod", instance="n1", op="put", le="1.0"}', values: "0+100x30" }
      - { series: 'kvbus_request_seconds_bucket{job="kv", namespace="prod", instance="n1", op="put", le="+Inf"}', values: "0+100x30" }
      - { series: 'kvbus_keyspace_refused_total{job="kv", namespace="prod", instance="n1", keyspace="carts"}', values: "0+600x30" }
      - { series: 'kvbus_shed_total{job="kv", namespace="prod", instance="n1"}', values: "0+6x30" }
      - { series: 'kvbus_build_info{job="kv", namespace="staging", instance="n1", cluster="kvbus"}', values: "1x30" }
      - { series: 'kvbus_request_seconds_bucket{job="kv", namespace="staging", instance="n1", op="put", le="0.5"}', values: "0+9000x30" }
      - { series: 'kvbus_request_seconds_bucket{job="kv", namespace="staging", instance="n1", op="put", le="1.0"}', values: "0+9000x30" }
      - { series: 'kvbus_request_seconds_bucket{job="kv", namespace="staging", instance="n1", op="put", le="+Inf"}', values: "0+9000x30" }
      - { series: 'kvbus_request_seconds_bucket{job="kv", namespace="staging", instance="n1", op="scan", le="0.5"}', values: "0x30" }
      - { series: 'kvbus_request_seconds_bucket{job="kv", namespace="staging", instance="n1", op="scan", le="1.0"}', values: "0x17 1x12" }
      - { series: 'kvbus_request_seconds_bucket{job="kv", namespace="staging", instance="n1", op="scan", le="+Inf"}', values: "0x17 1x12" }
    promql_expr_test:
      - { eval_time: 10m, expr: 'ALERTS{alertname="KvbusSlowRequests", alertstate="firing"}' }
      - eval_time: 20m
        expr: sum by (alertname, namespace) (ALERTS{alertstate="firing"})
        exp_samples:
          - { labels: '{alertname="KvbusSlowRequests", namespace="prod"}', value: 1 }
          - { labels: '{alertname="KvbusOverloaded", namespace="prod"}', value: 1 }

  - name: a new cluster reuses the ports of a stopped cluster
    interval: 1m
    input_series:
      - { series: 'kvbus_build_info{job="kv", instance="n1", cluster="old"}', values: "1 1 stale" }
      - { series: 'kvbus_build_info{job="kv", instance="n1", cluster="new"}', values: "_ _ _ 1x40" }
      - { series: 'up{job="kv", instance="n1"}', values: "1 1 0 1x40" }
      - { series: 'kvbus_build_info{job="kv", instance="n2", cluster="old"}', values: "1 1 stale" }
      - { series: 'kvbus_build_info{job="kv", instance="n2", cluster="new"}', values: "_ _ _ 1x5 stale" }
      - { series: 'up{job="kv", instance="n2"}', values: "1 1 0 1x5 0x40" }
    promql_expr_test:
      - { eval_time: 30m, expr: ALERTS }

  - name: a process connects without the cluster's credentials
    interval: 1m
    input_series:
      - { series: 'kvbus_build_info{job="kv", instance="n1"}', values: "1x20" }
      - { series: 'kvbus_refused_connections_total{job="kv", instance="n1", port="peer", reason="no key"}', values: "0x4 3x15" }
      - { series: 'kvbus_refused_connections_total{job="kv", instance="n1", port="client", reason="no key"}', values: "0+1x20" }
    promql_expr_test:
      - { eval_time: 4m, expr: 'ALERTS{alertstate="firing"}' }
      - eval_time: 6m
        expr: ALERTS{alertstate="firing"}
        exp_samples:
          - labels: ALERTS{alertname="KvbusStrangerAtPeerPort", alertstate="firing", severity="warning", job="kv", instance="n1"}
            value: 1
      - { eval_time: 19m, expr: 'ALERTS{alertstate="firing"}' }

  - name: a rollout of access rules ends in time, and the next one fails on one member
    interval: 1m
    input_series:
      - { series: 'kvbus_build_info{job="kv", instance="n1", cluster="blue"}', values: "1x50" }
      - { series: 'kvbus_build_info{job="kv", instance="n2", cluster="blue"}', values: "1x50" }
      - { series: 'kvbus_build_info{job="kv", instance="n3", cluster="green"}', values: "1x50" }
      - { series: 'kvbus_access_rules_digest{job="kv", instance="n1"}', values: "1 2x18 281474976710655x30" }
      - { series: 'kvbus_access_rules_digest{job="kv", instance="n2"}', values: "1x8 2x30 281474976710655x10" }
      - { series: 'kvbus_access_rules_digest{job="kv", instance="n3"}', values: "7x50" }
      - { series: 'kvbus_access_rules_unreadable{job="kv", instance="n2"}', values: "0x19 1x19 0x10" }
    promql_expr_test:
      - { eval_time: 8m, expr: 'ALERTS{alertstate="firing"}' }
      - { eval_time: 19m, expr: 'ALERTS{alertstate="firing"}' }
      - eval_time: 31m
        expr: ALERTS{alertstate="firing"}
        exp_samples:
          - labels: ALERTS{alertname="KvbusAccessRulesUnreadable", alertstate="firing", severity="warning", job="kv", instance="n2"}
            value: 1
          - labels: ALERTS{alertname="KvbusAccessRulesDiffer", alertstate="firing", severity="warning", job="kv", cluster="blue"}
            value: 1
      - { eval_time: 42m, expr: 'ALERTS{alertstate="firing"}' }

  - name: backups stop, the node restarts, and backups resume
    interval: 1m
    input_series:
      - { series: 'kvbus_build_info{job="kv", instance="n1", cluster="blue"}', values: "1x1700" }
      - { series: 'kvbus_last_backup_timestamp_seconds{job="kv", instance="n1"}', values: "0 60x100 0x1500 96000x97" }
      - { series: 'kvbus_build_info{job="kv", instance="n2", cluster="never"}', values: "1x1700" }
      - { series: 'kvbus_last_backup_timestamp_seconds{job="kv", instance="n2"}', values: "0x1700" }
    promql_expr_test:
      - { eval_time: 26h, expr: ALERTS }
      - eval_time: 26h5m
        expr: ALERTS{alertstate="firing"}
        exp_samples:
          - labels: ALERTS{alertname="KvbusBackupTooOld", alertstate="firing", severity="warning", job="kv", cluster="blue"}
            value: 1
      - { eval_time: 27h, expr: ALERTS }

  - name: backups stop, the node restarts at a new address, and another cluster gets its old address
    interval: 1m
    input_series:
      - { series: 'kvbus_build_info{job="kv", instance="old", cluster="blue"}', values: "1x60 stale" }
      - { series: 'kvbus_build_info{job="kv", instance="new", cluster="blue"}', values: "_x65 1x1600" }
      - { series: 'kvbus_build_info{job="kv", instance="old", cluster="never"}', values: "_x70 1x1600" }
      - { series: 'kvbus_last_backup_timestamp_seconds{job="kv", instance="old"}', values: "0 60x59 stale _x8 0x1600" }
      - { series: 'kvbus_last_backup_timestamp_seconds{job="kv", instance="new"}', values: "_x65 0x1600" }
      - { series: 'kvbus_build_info{job="kv", instance="n3", cluster="deleted"}', values: "1x60 stale" }
      - { series: 'kvbus_last_backup_timestamp_seconds{job="kv", instance="n3"}', values: "0 60x59 stale" }
    promql_expr_test:
      - { eval_time: 26h, expr: ALERTS }
      - eval_time: 26h5m
        expr: ALERTS{alertstate="firing"}
        exp_samples:
          - labels: ALERTS{alertname="KvbusBackupTooOld", alertstate="firing", severity="warning", job="kv", cluster="blue"}
            value: 1

  - name: a follower stops, the node restarts, and the follower resumes
    interval: 1m
    input_series:
      - { series: 'kvbus_build_info{job="kv", instance="n1", cluster="blue"}', values: "1x40" }
      - series: 'kvbus_last_archive_timestamp_seconds{job="kv", instance="n1", keyspace="app"}'
        values: "0+60x10 600x2 0x15 1800+60x10"
      - { series: 'kvbus_last_archive_timestamp_seconds{job="kv", instance="n1", keyspace="unfollowed"}', values: "0x40" }
      - series: 'kvbus_last_archive_timestamp_seconds{job="kv", instance="n1", keyspace="dropped"}'
        values: "0+60x5 stale"
    promql_expr_test:
      - { eval_time: 15m, expr: ALERTS }
      - eval_time: 17m
        expr: ALERTS{alertstate="firing"}
        exp_samples:
          - labels: ALERTS{alertname="KvbusArchiveTooOld", alertstate="firing", severity="warning", job="kv", cluster="blue", keyspace="app"}
            value: 1
      - { eval_time: 32m, expr: ALERTS }

  - name: scheduled backups fail from the start, and then one succeeds
    interval: 1m
    input_series:
      - { series: 'cluster:kvbus_backups:scheduled{cluster="blue"}', values: "1x1700" }
      - { series: 'kvbus_build_info{job="kv", instance="n1", cluster="blue"}', values: "1x1700" }
      - { series: 'kvbus_last_backup_timestamp_seconds{job="kv", instance="n1"}', values: "0x1600 96000x10 0x88" }
      - { series: 'kvbus_build_info{job="kv", instance="n2", cluster="unscheduled"}', values: "1x1700" }
    promql_expr_test:
      - { eval_time: 25h55m, expr: 'ALERTS{alertstate="firing"}' }
      - eval_time: 26h5m
        expr: ALERTS{alertstate="firing"}
        exp_samples:
          - labels: ALERTS{alertname="KvbusBackupMissing", alertstate="firing", severity="warning", job="kv", cluster="blue"}
            value: 1
      - { eval_time: 27h, expr: ALERTS }

  - name: one clock is an hour behind until it is corrected, and another node cannot confirm its time
    interval: 1m
    input_series:
      - { series: 'kvbus_build_info{instance="n1"}', values: "1x15" }
      - { series: 'kvbus_clock_offset_seconds{instance="n1"}', values: "0 -3600x9 0x5" }
      - { series: 'kvbus_clock_offset_seconds{instance="n2"}', values: "1.5x15" }
      - { series: 'kvbus_clock_confirmed{instance="n3"}', values: "0x10 1x5" }
    promql_expr_test:
      - eval_time: 8m
        expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        exp_samples:
          - { labels: '{alertname="KvbusClockWrong", instance="n1"}', value: 1 }
          - { labels: '{alertname="KvbusClockUnconfirmed", instance="n3"}', value: 1 }
      - { eval_time: 13m, expr: ALERTS }
