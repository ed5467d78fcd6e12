# Prometheus alerting rules. See README.md for setup and alerts.test.yml for tests.
#
# Metrics derived from the log are identical on every node, so they are aggregated with `max`. `job` identifies the cluster.
groups:
  - name: forge
    rules:
      - alert: ForgeNodeDown
        # Only targets that belong to a Forge cluster.
        expr: up == 0 and on (job) present_over_time(forge_build_info[7d])
        for: 1m
        labels: { severity: page }
        annotations:
          summary: "Prometheus cannot scrape {{ $labels.instance }}."
          action: >-
            If `curl https://{{ $labels.instance }}/livez` succeeds, check the error under *Targets* in Prometheus. The usual cause is a revoked API key.
            Otherwise, restart the node with `forge hub start`.

      - alert: ForgeNoApiKey
        expr: max by (job) (forge_build_info) unless on (job) forge_ledger_imbalance_credits
        for: 5m
        labels: { severity: warn }
        annotations:
          summary: Prometheus is scraping without an API key, so alerts on jobs, agents and credits cannot fire.
          action: >-
            Create a key with `forge key create prometheus --scope audit:read` and add it under `authorization` in `prometheus.yml`.

      - alert: ForgeNoLeader
        expr: max by (job) (forge_raft_has_leader) == 0 or absent(forge_raft_has_leader)
        for: 30s
        labels: { severity: page }
        annotations:
          summary: The cluster has no leader with a quorum. Writes are blocked, but running shards continue.
          action: >-
            Restart failed nodes until a majority is up. `forge cluster` shows which are down.
            If their disks are permanently lost, see `forge hub recover --help`.

      - alert: ForgeNodeLost
        expr: max by (job, peer) (forge_raft_peer_silent_seconds) > 15
        for: 30s
        labels: { severity: page }
        annotations:
          summary: Node {{ $labels.peer }} is unreachable.
          action: >-
            If ForgeLinkBroken or ForgeDiskHanging names it too, follow that alert. Otherwise, check its logs and restart it with `forge hub start`.
            If its disk is lost, `forge cluster remove --replace {{ $labels.peer }}` prints a join token for a replacement.

      - alert: ForgeLinkBroken
        expr: max by (job, node, peer) (forge_link_broken) == 1
        for: 1m
        labels: { severity: page }
        annotations:
          summary: Nodes {{ $labels.node }} and {{ $labels.peer }} are both running, but cannot reach each other.
          action: >-
            Check the network and the firewalls between them, in both directions, for UDP port 7402.
            `forge cluster status` shows how many failures the cluster still tolerates. Do not recover the cluster.

      - alert: ForgeDiskHanging
        expr: max by (job, node) (forge_disk_hanging) == 1
        for: 30s
        labels: { severity: page }
        annotations:
          summary: A disk of node {{ $labels.node }} does not finish its writes.
          action: >-
            `forge cluster status` names the directory. Check the volume and the kernel's log on that machine.
            The node returns by itself once the disk responds. Otherwise, run `forge cluster remove --replace {{ $labels.node }}`.

      - alert: ForgeNodeLagging
        expr: >-
          max by (job, peer) (forge_raft_replication_lag_entries) > 5000
          or max by (job, instance) (forge_apply_lag_entries) > 5000
        for: 2m
        labels: { severity: warn }
        annotations:
          summary: Node {{ $labels.peer }}{{ $labels.instance }} is {{ $value }} log entries behind.
          action: >-
            Compare its disk latency (`forge_log_fsync_seconds`), CPU and network with the other nodes'.
            Fault tolerance is reduced until it catches up.

      - alert: ForgeNodeStalled
        expr: >-
          max by (job, peer) (forge_raft_peer_stalled_seconds) > 15
          or max by (job, instance) (forge_raft_repairing) == 1
        for: 1m
        labels: { severity: page }
        annotations:
          summary: Node {{ $labels.peer }}{{ $labels.instance }} is running but not replicating, so it adds no fault tolerance.
          action: >-
            `forge cluster` shows whether it is stalled or was rolled back. Check its logs and its disk.

      - alert: ForgeCertificateExpiring
        expr: (forge_certificate_expiry_timestamp_seconds > 0) - time() < 14 * 86400
        for: 5m
        labels: { severity: warn }
        annotations:
          summary: The REST certificate of {{ $labels.instance }}, or its CA, expires within two weeks.
          action: Renew it, then send the node SIGHUP.

      - alert: ForgeDiskFull
        expr: >-
          forge_disk_free_bytes < 2e9
          or (forge_disk_free_bytes < 0.2 * (forge_disk_free_bytes + forge_disk_used_bytes)
          and predict_linear(forge_disk_free_bytes[1h], 6 * 3600) < 0)
        for: 15m
        labels: { severity: page }
        annotations:
          summary: "{{ $labels.instance }} has {{ $value | humanize1024 }}B of disk space left, which is under 2 GB or will run out within six hours."
          action: >-
            Free up or add disk space. `forge blob list --by-job` lists the jobs that take it. Jobs wait once it is full.
            If blobs are filling the disk, cap them with `forge project set` or move them to an object store.

      - alert: ForgeRulesImpaired
        expr: max by (job) (forge_rules_state{state=~"degraded|halted"}) > 0
        labels: { severity: page }
        annotations:
          summary: "A bug in the rules has suspended some decisions, or stopped all writes."
          action: "`forge cluster status` shows the bug. Follow the operating guide's section on bugs in the rules."

      - alert: ForgeRulesBug
        expr: max by (job) (forge_rules_state{state="contained"}) > 0
        labels: { severity: warn }
        annotations:
          summary: "A job or request has triggered a bug in the rules in the last 24 hours."
          action: "Report the bug, with the output of `forge cluster status` and the leader's log output."

      - alert: ForgeFilesAtRisk
        expr: forge_files_degraded > 0 or (forge_blobs_missing > 0 and delta(forge_blobs_missing[5m]) >= 0)
        for: 15m
        labels: { severity: page }
        annotations:
          summary: "{{ $labels.instance }} cannot store or read files, or is not catching up with them."
          action: "`forge cluster status` shows the cause. Repair the disk, or start the nodes that are down."

      - alert: ForgeFilesLost
        expr: max by (job) (forge_blobs_lost) > 0
        for: 1m
        labels: { severity: page }
        annotations:
          summary: "No node has an intact copy of {{ $value }} files."
          action: "`forge cluster status` lists them with their jobs. Upload inputs again, and run the jobs again."

      - alert: ForgeQueueStuck
        expr: >-
          max by (job) (sum without (reason) (forge_queue_shards{reason!~"paused|next_in_line|waiting_for_credits"})) > 0
          and max by (job) (forge_shards{state="running"}) == 0
        for: 5m
        labels: { severity: page }
        annotations:
          summary: "{{ $value }} shards are queued and none is running."
          action: >-
            `forge_queue_shards` shows the reason, and `forge explain JOB` suggests a fix.
            Usually no connected agent meets the jobs' requirements; see `forge agent list`.

      - alert: ForgeJobFailureRateHigh
        expr: >-
          sum by (job) (max by (job, kind, state) (increase(forge_jobs_finished_total{state="failed"}[30m]))) > 5
          and sum by (job) (max by (job, kind, state) (increase(forge_jobs_finished_total{state="failed"}[30m])))
          > 0.2 * sum by (job) (max by (job, kind, state) (increase(forge_jobs_finished_total[30m])))
        labels: { severity: warn }
        annotations:
          summary: More than 20% of the jobs that finished in the last 30 minutes failed.
          action: >-
            List them with `forge jobs --state failed` and find the cause with `forge explain JOB`.
            If `forge_shards_requeued_total` is rising with reason `failed`, check the agents' logs.

      - alert: ForgeWrongResults
        expr: sum by (job) (max by (job, outcome) (increase(forge_spot_checks_total{outcome=~"wrong|disputed"}[1h]))) >= 3
        labels: { severity: warn }
        annotations:
          summary: Agents returned {{ $value | humanize }} wrong or disputed results in the last hour.
          action: >-
            Review the evidence with `forge agent list --trust-level quarantined` and `--trust-level removed`.
            If the agents share a provider, hardware or version, quarantine others like them.

      - alert: ForgeLedgerUnbalanced
        expr: forge_ledger_imbalance_credits != 0
        labels: { severity: page }
        annotations:
          summary: The ledger on {{ $labels.instance }} does not sum to zero, which indicates a bug or data corruption.
          action: >-
            Suspend payouts. Run `forge audit export`, then `forge audit verify` on the export to find the first bad event,
            and report it along with the version from `forge_build_info`.

      - alert: ForgeAgentsDisconnected
        expr: >-
          max by (job) (sum without (trust_level, state) (forge_agents{state!~"offline|incompatible"}))
          < 0.5 * max by (job) (max_over_time(sum without (trust_level, state) (forge_agents{state!~"offline|incompatible"})[15m:30s]))
        for: 1m
        labels: { severity: warn }
        annotations:
          summary: Only {{ $value }} agents are connected, less than half the peak of the last 15 minutes.
          action: >-
            Check connectivity to UDP port 7401 on the nodes, and the providers' machines.
            Agents reconnect automatically, and their shards are reassigned after ten seconds.

      - alert: ForgePoolUnhealthy
        expr: max by (job, state) (forge_pools{state=~"failing|offline"}) > 0
        for: 10m
        labels: { severity: warn }
        annotations:
          summary: At least one pool is {{ $labels.state }}, so jobs may get no machines.
          action: >-
            Find the pool and its engine's error with `forge pool list`. Restart an offline pool on the host that ran it.

      - alert: ForgeDiskSlow
        expr: histogram_quantile(0.99, sum by (job, instance, le) (rate(forge_log_fsync_seconds_bucket[5m]))) > 0.1
        for: 5m
        labels: { severity: warn }
        annotations:
          summary: p99 fsync latency on {{ $labels.instance }} is {{ $value | humanizeDuration }}.
          action: >-
            Every commit waits for an fsync on a majority of nodes. Look for other processes using this disk, or move the data directory to an SSD.
