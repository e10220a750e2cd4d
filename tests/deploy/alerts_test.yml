# `promtool test rules`: the cases that a small real cluster does not show. tests/cluster/health.rs has the others.
rule_files: [../../deploy/monitoring/alerts.yml]
evaluation_interval: 2s
tests:
  - name: an election neither resolves nor doubles an alert, and a repair resolves it
    interval: 2s
    input_series:
      - series: holdfast_cluster_finding_start_time_seconds{job="a",instance="m1",code="node_down",severity="degraded",subject="storage node 3"}
        values: 7x4 stale
      - series: holdfast_cluster_finding_start_time_seconds{job="a",instance="m2",code="node_down",severity="degraded",subject="storage node 3"}
        values: _x7 7x4 stale
    alert_rule_test:
      - &down
        eval_time: 12s
        alertname: HoldfastNodeDown
        exp_alerts:
          - exp_labels: { job: a, code: node_down, severity: warning, subject: storage node 3 }
            exp_annotations:
              summary: storage node 3 is down
              description: Start it, or replace it if it is lost.
              runbook_url: file:///usr/share/doc/holdfast/operations/runbooks.md#a-storage-node-is-down
      - { <<: *down, eval_time: 18s }
      - { eval_time: 34s, alertname: HoldfastNodeDown }

  - name: one server that is cut off is not a lost quorum, one that waits is not cut off, and clusters are judged apart
    interval: 2s
    input_series:
      - { series: 'holdfast_cluster_findings{job="a",instance="m1",code="no_quorum"}', values: 1x30 }
      - { series: 'holdfast_cluster_findings{job="a",instance="m2",code="no_quorum"}', values: 0x30 }
      - { series: 'holdfast_cluster_findings{job="a",instance="m3",code="no_quorum"}', values: 1x30 }
      - { series: 'holdfast_cluster_findings{job="a",instance="m3",code="metadata_server_waiting"}', values: 1x30 }
      - { series: 'holdfast_cluster_findings{job="b",instance="m4",code="no_quorum"}', values: 1x30 }
    promql_expr_test:
      - expr: group by (alertname, job, instance) (ALERTS{alertstate="firing"})
        eval_time: 40s
        exp_samples:
          - { labels: '{alertname="HoldfastMetadataServerCutOff",job="a",instance="m1"}', value: 1 }
          - { labels: '{alertname="HoldfastNoQuorum",job="b"}', value: 1 }

  - name: a halted server does not hide a lost quorum
    interval: 2s
    input_series:
      - { series: 'holdfast_cluster_findings{job="a",instance="m1",code="no_quorum"}', values: 1x30 }
      - { series: 'holdfast_cluster_findings{job="a",instance="m2",code="no_quorum"}', values: 0x30 }
      - { series: 'holdfast_metadata_halted{job="a",instance="m1"}', values: 0x30 }
      - { series: 'holdfast_metadata_halted{job="a",instance="m2"}', values: 1x30 }
    promql_expr_test:
      - expr: group by (alertname, job, instance) (ALERTS{alertstate="firing"})
        eval_time: 40s
        exp_samples:
          - { labels: '{alertname="HoldfastMetadataServerHalted",job="a",instance="m2"}', value: 1 }
          - { labels: '{alertname="HoldfastNoQuorum",job="a"}', value: 1 }

  - name: the loss of every metadata server is an alert, and so are halts and repaired blocks
    interval: 2s
    input_series:
      - { series: 'holdfast_metadata_halted{job="a",instance="m1"}', values: 0x4 stale }
      - { series: 'holdfast_metadata_halted{job="b",instance="m4"}', values: 0x4 stale }
      - { series: 'holdfast_metadata_halted{job="b",instance="m5"}', values: 0x4 1x10 }
      - { series: 'holdfast_storage_blocks_repaired_total{job="b",instance="s1"}', values: 0x4 3x10 }
      - { series: 'holdfast_storage_replicas_halted_total{job="b",instance="s2"}', values: 0x4 1x10 }
    promql_expr_test:
      - { expr: ALERTS, eval_time: 6s }
      - expr: group by (alertname, job, instance) (ALERTS{alertstate="firing"})
        eval_time: 20s
        exp_samples:
          - { labels: '{alertname="HoldfastMetadataUnreachable",job="a"}', value: 1 }
          - { labels: '{alertname="HoldfastMetadataServerHalted",job="b",instance="m5"}', value: 1 }
          - { labels: '{alertname="HoldfastBlocksRepaired",job="b",instance="s1"}', value: 1 }
          - { labels: '{alertname="HoldfastReplicaHalted",job="b",instance="s2"}', value: 1 }
