# Alerts for Prometheus. Load them with `rule_files`. README.md shows how, alerts.test.yml tests them.
#
# What the log says is the same on every node, hence `max` without `instance`. `job` is the cluster.
groups:
  - name: forge
    rules:
      - alert: ForgeNodeDown
        # Of all targets, those that belong to a cluster.
        expr: up == 0 and on (job) present_over_time(forge_build_info[7d])
        for: 1m
        labels: { severity: page }
        annotations:
          summary: "{{ $labels.instance }} does not give its metrics."
          action: >-
            If `curl https://{{ $labels.instance }}/livez` answers, look at the error under *Targets* in Prometheus: mostly its API key is revoked.
            Else start the node again with `forge hub run`.

      - alert: ForgeNoApiKey
        expr: max by (job) (forge_build_info) unless on (job) forge_ledger_imbalance_credits
        for: 5m
        labels: { severity: warn }
        annotations:
          summary: Prometheus has no API key, so no alert about jobs, agents and credits can fire.
          action: Create one with `forge key create prometheus --scope audit:read`, and add it to `authorization` in `prometheus.yml`.

      - alert: ForgeNoLeader
        expr: max by (job) (forge_raft_has_leader) == 0 or absent(forge_raft_has_leader)
        for: 30s
        labels: { severity: page }
        annotations:
          summary: No leader has a majority, so nothing is written. Running shards go on.
          action: >-
            Start the nodes that are down until more than half of them run; `forge cluster` shows which are lost.
            If their disks are gone for good, see "When most nodes are down" in the manual of operating a cluster.

      - alert: ForgeNodeLost
        expr: max by (job, peer) (forge_raft_peer_silent_seconds) > 15
        for: 30s
        labels: { severity: page }
        annotations:
          summary: Node {{ $labels.peer }} does not answer.
          action: >-
            Look at the node's last log lines, and start it again with `forge hub run`.
            If its disk is lost, `forge cluster replace {{ $labels.peer }}` prints a token for a new node.

      - alert: ForgeNodeLags
        expr: >-
          max by (job, peer) (forge_raft_replication_lag_entries) > 5000
          or max by (job, instance) (forge_apply_lag_entries) > 5000
        for: 2m
        labels: { severity: warn }
        annotations:
          summary: Node {{ $labels.peer }}{{ $labels.instance }} is {{ $value }} log entries behind.
          action: >-
            Compare its disk (`forge_log_fsync_seconds`), processor and network with those of the others.
            Until it has caught up, another node must not fail.

      - alert: ForgeDiskFull
        expr: >-
          forge_disk_free_bytes < 2e9
          or (forge_disk_free_bytes < 0.2 * (forge_disk_free_bytes + forge_disk_used_bytes)
          and predict_linear(forge_disk_free_bytes[1h], 6 * 3600) < 0)
        for: 15m
        labels: { severity: page }
        annotations:
          summary: The disk of {{ $labels.instance }} has {{ $value | humanize1024 }}B left. That is less than 2 GB, or will last less than six hours.
          action: >-
            Free or add space. Below 64 MiB the node takes no more writes.
            If blobs fill the disk, limit them with `forge project quota`, or keep them in an object store.

      - alert: ForgeQueueStuck
        expr: >-
          max by (job) (sum without (reason) (forge_queue_shards{reason!~"paused|next-in-line|waiting-for-credits"})) > 0
          and max by (job) (forge_shards{state="running"}) == 0
        for: 5m
        labels: { severity: page }
        annotations:
          summary: "{{ $value }} shards wait, and no agent computes anything."
          action: >-
            `forge_queue_shards` says for what they wait, `forge explain JOB` what would help.
            Mostly no connected agent meets the jobs' requirements: see `forge agents`.

      - alert: ForgeJobsFail
        expr: >-
          sum by (job) (max by (job, kind, state) (increase(forge_jobs_ended_total{state="failed"}[30m]))) > 5
          and sum by (job) (max by (job, kind, state) (increase(forge_jobs_ended_total{state="failed"}[30m])))
          > 0.2 * sum by (job) (max by (job, kind, state) (increase(forge_jobs_ended_total[30m])))
        labels: { severity: warn }
        annotations:
          summary: More than a fifth of the jobs that ended in the last 30 minutes failed.
          action: >-
            `forge job list --state failed` shows them, and `forge explain JOB` the reason.
            If `forge_shards_requeued_total` grows with reason `failed`, look at the agents' logs.

      - alert: ForgeWrongResults
        expr: sum by (job) (max by (job, outcome) (increase(forge_checks_total{outcome=~"wrong|disputed"}[1h]))) >= 3
        labels: { severity: warn }
        annotations:
          summary: Agents gave {{ $value | humanize }} wrong or disputed results in the last hour.
          action: >-
            `forge agents list --standing quarantined` and `--standing removed` show them, with the evidence.
            If they have the same provider, hardware or version, quarantine the others like them.

      - alert: ForgeLedgerUnbalanced
        expr: forge_ledger_imbalance_credits != 0
        labels: { severity: page }
        annotations:
          summary: The accounts on {{ $labels.instance }} do not sum to zero. This is a bug or a damaged node.
          action: >-
            Pay nobody. Export the log with `forge log export`, run `forge log verify` on it, which names the first wrong event,
            and report it with the version in `forge_build_info`.

      - alert: ForgeAgentsVanish
        expr: >-
          max by (job) (sum without (standing, state) (forge_agents{state!="offline"}))
          < 0.5 * max by (job) (max_over_time(sum without (standing, state) (forge_agents{state!="offline"})[15m:30s]))
        for: 1m
        labels: { severity: warn }
        annotations:
          summary: Fewer than half of the agents of the last 15 minutes are connected, {{ $value }} now.
          action: >-
            Check the network to port 7401/udp of the nodes, and the providers' machines.
            Agents connect again by themselves. After ten seconds other agents get their shards.

      - alert: ForgeDiskSlow
        expr: histogram_quantile(0.99, sum by (job, instance, le) (rate(forge_log_fsync_seconds_bucket[5m]))) > 0.1
        for: 5m
        labels: { severity: warn }
        annotations:
          summary: One of a hundred writes to the log takes {{ $value | humanizeDuration }} on {{ $labels.instance }}.
          action: >-
            Each commit waits for the disks of a majority. Look for other programs on this disk, or move the data folder to an SSD.
