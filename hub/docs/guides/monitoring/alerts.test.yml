# Checks that each alert in alerts.yml fires, and that nothing fires beforehand. Run: promtool test rules alerts.test.yml
rule_files: [alerts.yml]
evaluation_interval: 30s
tests:
  - name: a node is down; unrelated targets and jobs waiting for credits are ignored
    interval: 30s
    input_series:
      - { series: 'forge_raft_has_leader{job="forge",instance="n1"}', values: 1x60 }
      - { series: 'forge_build_info{job="forge",instance="n1"}', values: 1x60 }
      - { series: 'forge_ledger_imbalance_credits{job="forge",instance="n1"}', values: 0x60 }
      - { series: 'up{job="forge",instance="n1"}', values: 1x60 }
      - { series: 'up{job="forge",instance="n2"}', values: 1x3 0x60 }
      - { series: 'up{job="others",instance="n9"}', values: 0x60 }
      - { series: 'forge_queue_shards{job="forge",instance="n1",reason="waiting_for_credits"}', values: 8x60 }
      - { series: 'forge_shards{job="forge",instance="n1",state="running"}', values: 0x60 }
    promql_expr_test:
      - { eval_time: 90s, expr: 'ALERTS{alertstate="firing"}' }
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 9m
        exp_samples: [{ labels: '{alertname="ForgeNodeDown",instance="n2"}', value: 1 }]
  - name: one of two clusters is scraped without an API key
    interval: 30s
    input_series:
      - { series: 'forge_raft_has_leader{job="a",instance="n1"}', values: 1x60 }
      - { series: 'forge_build_info{job="a",instance="n1"}', values: 1x60 }
      - { series: 'forge_build_info{job="b",instance="n1"}', values: 1x60 }
      - { series: 'forge_ledger_imbalance_credits{job="b",instance="n1"}', values: 0x60 }
    promql_expr_test:
      - { eval_time: 90s, expr: 'ALERTS{alertstate="firing"}' }
      - expr: count by (alertname, job) (ALERTS{alertstate="firing"})
        eval_time: 9m
        exp_samples: [{ labels: '{alertname="ForgeNoApiKey",job="a"}', value: 1 }]
  - name: one of two clusters has no leader, agents or running shards, and most of its jobs fail
    interval: 30s
    input_series:
      - { series: 'forge_raft_has_leader{job="a",instance="n1"}', values: 1x100 }
      - { series: 'forge_raft_has_leader{job="b",instance="n1"}', values: 1x3 0x100 }
      - { series: 'forge_queue_shards{job="a",reason="no_free_cpu"}', values: 9x100 }
      - { series: 'forge_queue_shards{job="b",reason="no_agents"}', values: 0x3 5x100 }
      - { series: 'forge_shards{job="a",state="running"}', values: 3x100 }
      - { series: 'forge_shards{job="b",state="running"}', values: 3x3 0x100 }
      - { series: 'forge_agents{job="a",state="ready"}', values: 50x100 }
      - { series: 'forge_agents{job="b",state="ready"}', values: 9x10 0x100 }
      - { series: 'forge_jobs_finished_total{job="a",kind="blas",state="succeeded"}', values: 0+99x100 }
      - { series: 'forge_jobs_finished_total{job="b",kind="blas",state="failed"}', values: 0x3 0+1x100 }
    promql_expr_test:
      - { eval_time: 90s, expr: 'ALERTS{alertstate="firing"}' }
      - expr: count by (alertname, job) (ALERTS{alertstate="firing"})
        eval_time: 10m
        exp_samples:
          - { labels: '{alertname="ForgeNoLeader",job="b"}', value: 1 }
          - { labels: '{alertname="ForgeQueueStuck",job="b"}', value: 1 }
          - { labels: '{alertname="ForgeAgentsDisconnected",job="b"}', value: 1 }
          - { labels: '{alertname="ForgeJobFailureRateHigh",job="b"}', value: 1 }
  - name: two of three nodes are down
    interval: 30s
    input_series:
      - { series: 'forge_raft_has_leader{instance="n1"}', values: 1x3 0x40 }
      - { series: 'forge_raft_has_leader{instance="n2"}', values: 1x3 _x40 }
    promql_expr_test:
      - { eval_time: 90s, expr: 'ALERTS{alertstate="firing"}' }
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 9m
        exp_samples: [{ labels: '{alertname="ForgeNoLeader"}', value: 1 }]
  - name: every scrape fails
    interval: 30s
    input_series:
      - { series: 'forge_raft_has_leader{instance="n1"}', values: 1x3 _x40 }
    promql_expr_test:
      - { eval_time: 90s, expr: 'ALERTS{alertstate="firing"}' }
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 9m
        exp_samples: [{ labels: '{alertname="ForgeNoLeader"}', value: 1 }]
  - name: a follower is unreachable
    interval: 30s
    input_series:
      - &led { series: 'forge_raft_has_leader{instance="n1"}', values: 1x500 }
      - { series: 'forge_raft_peer_silent_seconds{instance="n1",peer="n2"}', values: 0.1x10 0+30x40 }
      - { series: 'forge_raft_peer_silent_seconds{instance="n1",peer="n3"}', values: 0.1x60 }
    promql_expr_test:
      - { eval_time: 90s, expr: 'ALERTS{alertstate="firing"}' }
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 9m
        exp_samples: [{ labels: '{alertname="ForgeNodeLost"}', value: 1 }]
  - name: a follower falls behind
    interval: 30s
    input_series:
      - *led
      - { series: 'forge_raft_replication_lag_entries{instance="n1",peer="n2"}', values: 3x4 3+5000x40 }
      - { series: 'forge_apply_lag_entries{instance="n1"}', values: 0x60 }
    promql_expr_test:
      - { eval_time: 90s, expr: 'ALERTS{alertstate="firing"}' }
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 9m
        exp_samples: [{ labels: '{alertname="ForgeNodeLagging"}', value: 1 }]
  - name: a follower responds but stores nothing
    interval: 30s
    input_series:
      - *led
      - { series: 'forge_raft_peer_stalled_seconds{instance="n1",peer="n2"}', values: 0x4 0+30x40 }
      - { series: 'forge_raft_repairing{instance="n1"}', values: 0x60 }
    promql_expr_test:
      - { eval_time: 90s, expr: 'ALERTS{alertstate="firing"}' }
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 9m
        exp_samples: [{ labels: '{alertname="ForgeNodeStalled"}', value: 1 }]
  - name: a certificate expires in two weeks
    interval: 30s
    input_series:
      - *led
      - { series: 'forge_certificate_expiry_timestamp_seconds{instance="n1"}', values: 1209700x60 }
      - { series: 'forge_certificate_expiry_timestamp_seconds{instance="n2"}', values: 0x60 }
    promql_expr_test:
      - { eval_time: 90s, expr: 'ALERTS{alertstate="firing"}' }
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 9m
        exp_samples: [{ labels: '{alertname="ForgeCertificateExpiring"}', value: 1 }]
  - name: a 100 GB disk fills at 10 GB per hour
    interval: 30s
    input_series:
      - *led
      - { series: 'forge_disk_free_bytes{instance="n1"}', values: 40e9x20 40e9-83e6x400 }
      - { series: 'forge_disk_used_bytes{instance="n1"}', values: 60e9x20 60e9+83e6x400 }
      - { series: 'forge_disk_free_bytes{instance="n2"}', values: 10e9x500 }
      - { series: 'forge_disk_used_bytes{instance="n2"}', values: 90e9x500 }
    promql_expr_test:
      - { eval_time: 90s, expr: 'ALERTS{alertstate="firing"}' }
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 200m
        exp_samples: [{ labels: '{alertname="ForgeDiskFull"}', value: 1 }]
  - name: one node is stuck copying files, another makes progress, and two files are lost
    interval: 30s
    input_series:
      - *led
      - { series: 'forge_blobs_missing{instance="n1"}', values: 0x4 20x80 }
      - { series: 'forge_blobs_missing{instance="n2"}', values: 9000-10x84 }
      - { series: 'forge_blobs_lost{instance="n1"}', values: 0x4 2x80 }
    promql_expr_test:
      - { eval_time: 90s, expr: 'ALERTS{alertstate="firing"}' }
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 40m
        exp_samples:
          - { labels: '{alertname="ForgeFilesAtRisk"}', value: 1 }
          - { labels: '{alertname="ForgeFilesLost"}', value: 1 }
  - name: no connected agent matches the queued shards
    interval: 30s
    input_series:
      - *led
      - { series: 'forge_queue_shards{instance="n1",reason="no_matching_agent"}', values: 0x4 20x40 }
      - { series: 'forge_queue_shards{instance="n1",reason="paused"}', values: 7x60 }
      - { series: 'forge_shards{instance="n1",state="running"}', values: 3x4 0x40 }
    promql_expr_test:
      - { eval_time: 90s, expr: 'ALERTS{alertstate="firing"}' }
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 9m
        exp_samples: [{ labels: '{alertname="ForgeQueueStuck"}', value: 1 }]
  - name: half of all jobs fail
    interval: 30s
    input_series:
      - *led
      - { series: 'forge_jobs_finished_total{instance="n1",kind="blas",state="failed"}', values: 0x10 0+1x100 }
      - { series: 'forge_jobs_finished_total{instance="n1",kind="blas",state="succeeded"}', values: 0+1x110 }
    promql_expr_test:
      - { eval_time: 90s, expr: 'ALERTS{alertstate="firing"}' }
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples: [{ labels: '{alertname="ForgeJobFailureRateHigh"}', value: 1 }]
  - name: agents return wrong results
    interval: 30s
    input_series:
      - *led
      - { series: 'forge_spot_checks_total{instance="n1",outcome="wrong"}', values: 0x10 2x100 }
      - { series: 'forge_spot_checks_total{instance="n1",outcome="disputed"}', values: 0x10 2x100 }
      - { series: 'forge_spot_checks_total{instance="n1",outcome="confirmed"}', values: 0+9x110 }
    promql_expr_test:
      - { eval_time: 90s, expr: 'ALERTS{alertstate="firing"}' }
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 30m
        exp_samples: [{ labels: '{alertname="ForgeWrongResults"}', value: 1 }]
  - name: one node's ledger is off by one microcredit
    interval: 30s
    input_series:
      - *led
      - { series: 'forge_ledger_imbalance_credits{instance="n1"}', values: 0x4 0.000001x40 }
      - { series: 'forge_ledger_imbalance_credits{instance="n2"}', values: 0x60 }
    promql_expr_test:
      - { eval_time: 90s, expr: 'ALERTS{alertstate="firing"}' }
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 9m
        exp_samples: [{ labels: '{alertname="ForgeLedgerUnbalanced"}', value: 1 }]
  - name: seven of ten agents disconnect
    interval: 30s
    input_series:
      - *led
      - { series: 'forge_agents{instance="n1",trust_level="trusted",state="ready"}', values: 10x10 3x40 }
      - { series: 'forge_agents{instance="n1",trust_level="trusted",state="offline"}', values: 0x10 7x40 }
    promql_expr_test:
      - { eval_time: 90s, expr: 'ALERTS{alertstate="firing"}' }
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 9m
        exp_samples: [{ labels: '{alertname="ForgeAgentsDisconnected"}', value: 1 }]
  - name: a pool keeps failing
    interval: 30s
    input_series:
      - *led
      - { series: 'forge_pools{instance="n1",state="failing"}', values: 0x4 1x40 }
    promql_expr_test:
      - { eval_time: 9m, expr: 'ALERTS{alertstate="firing"}' }
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 15m
        exp_samples: [{ labels: '{alertname="ForgePoolUnhealthy"}', value: 1 }]
  - name: fsync takes half a second
    interval: 30s
    input_series:
      - *led
      - { series: 'forge_log_fsync_seconds_bucket{instance="n1",le="0.01"}', values: 0+100x10 1000x60 }
      - { series: 'forge_log_fsync_seconds_bucket{instance="n1",le="0.5"}', values: 0+100x80 }
      - { series: 'forge_log_fsync_seconds_bucket{instance="n1",le="+Inf"}', values: 0+100x80 }
    promql_expr_test:
      - { eval_time: 90s, expr: 'ALERTS{alertstate="firing"}' }
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples: [{ labels: '{alertname="ForgeDiskSlow"}', value: 1 }]
  - name: the state of the rules is contained
    interval: 30s
    input_series:
      - *led
      - { series: 'forge_rules_state{instance="n1",state="contained"}', values: 0x4 1x40 }
    promql_expr_test:
      - { eval_time: 90s, expr: 'ALERTS{alertstate="firing"}' }
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 4m
        exp_samples: [{ labels: '{alertname="ForgeRulesBug"}', value: 1 }]
  - name: the state of the rules is halted
    interval: 30s
    input_series:
      - *led
      - { series: 'forge_rules_state{instance="n1",state="halted"}', values: 0x4 1x40 }
    promql_expr_test:
      - { eval_time: 90s, expr: 'ALERTS{alertstate="firing"}' }
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 4m
        exp_samples: [{ labels: '{alertname="ForgeRulesImpaired"}', value: 1 }]
  - name: a link is broken and a disk hangs, as reported by two nodes
    interval: 30s
    input_series:
      - { series: 'forge_raft_has_leader{job="forge",instance="n1"}', values: 1x40 }
      - { series: 'forge_link_broken{job="forge",instance="n1",node="n1",peer="n2"}', values: 0x40 }
      - { series: 'forge_link_broken{job="forge",instance="n1",node="n2",peer="n3"}', values: 0x3 1x40 }
      - { series: 'forge_link_broken{job="forge",instance="n2",node="n2",peer="n3"}', values: 0x3 1x40 }
      - { series: 'forge_disk_hanging{job="forge",instance="n1",node="n1"}', values: 0x40 }
      - { series: 'forge_disk_hanging{job="forge",instance="n1",node="n3"}', values: 0x3 1x40 }
    promql_expr_test:
      - { eval_time: 90s, expr: 'ALERTS{alertstate="firing"}' }
      - expr: count by (alertname, node, peer) (ALERTS{alertstate="firing"})
        eval_time: 4m
        exp_samples:
          - { labels: '{alertname="ForgeLinkBroken",node="n2",peer="n3"}', value: 1 }
          - { labels: '{alertname="ForgeDiskHanging",node="n3"}', value: 1 }
