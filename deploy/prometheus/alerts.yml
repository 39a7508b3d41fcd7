# These rules expect that the scrape job is named paramserver and covers one cluster.
groups:
  - name: paramserver
    rules:
      # The other rules need metrics from at least one server.
      - alert: ParamserverClusterDown
        expr: absent(up{job="paramserver"} == 1)
        for: 30s
        labels: {severity: critical, job: paramserver}
        annotations:
          summary: No server responds
          description: All servers are down, unreachable or missing from service discovery.
      - alert: ParamserverGroupWithoutLeader
        expr: sum by (job, group) (paramserver_group_leading) == 0
        for: 10s
        labels: {severity: critical}
        annotations:
          summary: Group {{ $labels.group }} has no leader
          description: Models in this group cannot make steps. `paramserver status` shows which nodes are missing.
      # A server that is down and has no replicas does not count in cluster_nodes, and fires no alert.
      - alert: ParamserverNodeDown
        expr: >-
          up{job="paramserver"} == 0
          unless on (job) (max by (job) (paramserver_cluster_nodes) <= sum by (job) (paramserver_serving))
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} does not respond"
          description: "`paramserver status` shows how many more failures the cluster survives."
      # Under service discovery, a deleted pod has no `up` series.
      - alert: ParamserverNodeMissing
        expr: max by (job) (paramserver_cluster_nodes) - count by (job) (up{job="paramserver"}) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: Prometheus has no target for {{ $value }} of the cluster's nodes
          description: A pod is gone or is not scraped. `paramserver status` shows which nodes are down.
      - alert: ParamserverAlarm
        expr: paramserver_alarms > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has {{ $value }} alarms"
          description: "`paramserver status` prints each alarm and what to do about it."
      - alert: ParamserverDiskFull
        expr: paramserver_disk_full == 1
        labels: {severity: critical}
        annotations:
          summary: The disk of {{ $labels.instance }} is full
          description: Other nodes take over its groups if they have space. Free space in its data directory.
      - alert: ParamserverDiskStalled
        expr: paramserver_disk_stalled == 1
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: The disk of {{ $labels.instance }} completes no writes
      - alert: ParamserverWritesSuspended
        expr: paramserver_groups_suspended > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} rejects writes because replicas have diverged"
      - alert: ParamserverTooFewReplicas
        expr: >-
          min by (job) (paramserver_group_voters) < max by (job) (paramserver_cluster_replicas)
          and max by (job) (paramserver_cluster_nodes) >= 3
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: A group has only {{ $value }} replicas
          description: The cluster survives fewer failures than it should. `paramserver status` shows what to do.
      - alert: ParamserverNodeBehind
        expr: >-
          max by (job, node) (paramserver_peer_lag_seconds) > 15
          or max by (job, node) (paramserver_peer_left_behind) == 1
          or min by (job, node) (paramserver_peer_connected) == 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: Node {{ $labels.node }} is far behind or disconnected
          description: Its groups may stop if another server fails. `paramserver status` shows its verdict and the cause.
      - alert: ParamserverDiskFills
        expr: paramserver_disk_free_bytes < 0.1 * paramserver_disk_size_bytes
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The disk of {{ $labels.instance }} is more than 90% full
      - alert: ParamserverReplicaBehind
        expr: paramserver_replica_lag_entries > 1000
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Node {{ $labels.node }} is {{ $value }} entries behind in group {{ $labels.group }}
          description: The group cannot tolerate another failure until this replica has caught up.
      - alert: ParamserverLeadersChange
        expr: sum by (job, group) (increase(paramserver_group_leader_changes_total[10m])) > 5
        labels: {severity: warning}
        annotations:
          summary: Group {{ $labels.group }} changed its leader {{ $value | printf "%.0f" }} times in ten minutes
          description: Check event loop lag and the disk first, then the network.
      - alert: ParamserverLoopLate
        expr: histogram_quantile(0.99, sum by (instance, le) (rate(paramserver_loop_lag_seconds_bucket[5m]))) > 0.15
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The event loop of {{ $labels.instance }} lags
          description: Lag near the election timeout (300 ms) causes unnecessary elections. Give the server more cores.
      # A stream's workers make no steps while it is quiet, so the next alert covers those models.
      - alert: ParamserverTrainingStands
        expr: >-
          sum by (job, model) (paramserver_model_push_streams{mode!="rounds"}) > 0
          and max by (job, model) (rate(paramserver_model_steps_total[5m])) == 0
          unless max by (job, model) (paramserver_stream_skipped_batches_total)
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: Model {{ $labels.model }} has workers but has made no step for ten minutes
          description: "`paramserver status` names the rank or the server that it is waiting for."
      - alert: ParamserverStraggler
        expr: max by (job, model, rank) (paramserver_job_rank_waited_ratio) >= 0.2
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: Model {{ $labels.model }} waits for rank {{ $labels.rank }} during {{ $value | humanizePercentage }} of each step
          description: "`paramserver model show` names its host, and whether it computes slowly or has a slow link."
      # The steps of a small model always consist mostly of the exchange, so the part must also have become slower.
      - alert: ParamserverExchangeSlow
        expr: >-
          max by (job, model, part) (paramserver_job_step_seconds{part=~"sending|committing|receiving"})
          > 2 * quantile_over_time(0.1, max by (job, model, part) (paramserver_job_step_seconds)[6h:1m])
          and max by (job, model, part) (paramserver_job_step_seconds) > ignoring (part) group_left
          0.4 * sum by (job, model) (max by (job, model, part) (paramserver_job_step_seconds))
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: In model {{ $labels.model }}, {{ $labels.part }} has more than doubled, and takes over 40% of each step
          description: "`paramserver status` names the disk, CPU or link that limits the job."
      - alert: ParamserverStreamStalled
        expr: >-
          count by (job, model) (
            max by (job, model, partition) (paramserver_stream_lag) > 0
            and max by (job, model, partition) (changes(paramserver_stream_offset[10m])) == 0
          )
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Model {{ $labels.model }} has a backlog in {{ $value }} partitions that do not advance
          description: Check that every rank has a running worker. `paramserver model show` lists the partitions.
      # Only a worker can measure the lag, so a job that dies while it has none needs its own rule.
      - alert: ParamserverStreamWorkerMissing
        expr: >-
          max by (job, model) (paramserver_model_free_ranks) > 0
          and max by (job, model) (paramserver_stream_following) == 1
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: Model {{ $labels.model }} follows a stream, but {{ $value }} of its ranks have no worker
          description: Restart the job, because new events are not being read. To retire it, run it once with follow=False.
      - alert: ParamserverRunStale
        expr: >-
          time() - max by (job, model) (paramserver_run_version_timestamp_seconds) > 3600
          and max by (job, model) (paramserver_run_active) == 1
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: Run {{ $labels.model }} has a job but has stored no version for over an hour
          description: Losing a machine would repeat all steps since then. The job's log reports failed uploads.
  - name: paramserver-reads
    rules:
      # Reads of an exact version are excluded, because they wait for a training step.
      - alert: ParamserverLookupsSlow
        expr: >-
          histogram_quantile(0.99, sum by (job, model, le)
          (rate(paramserver_read_duration_seconds_bucket{kind="lookup",consistency=~"linearizable|bounded"}[5m]))) > 0.1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: More than 1% of the lookups in model {{ $labels.model }} take over 100 ms
          description: "`paramserver status` shows the busiest server, and whether a replica is behind."
      - alert: ParamserverReadsRejected
        expr: >-
          sum by (job, model) (rate(paramserver_read_rejections_total[1m]))
          > 0.05 * sum by (job, model) (rate(paramserver_reads_total[1m]))
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The servers reject more than 5% of the reads of model {{ $labels.model }}
          description: The label `reason` of `paramserver_read_rejections_total` names the cause, such as `busy`.
      # A single election is over before this alert fires.
      - alert: ParamserverReadsUnconfirmed
        expr: sum by (job, model) (rate(paramserver_unconfirmed_reads_total[1m])) > 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: Readers of model {{ $labels.model }} receive data of unknown age
          description: No replica that they reach has a majority. `paramserver status` shows which nodes are missing.
      - alert: ParamserverTableFull
        expr: max by (job, model, table) (paramserver_table_full) == 1
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: Table {{ $labels.table }} of model {{ $labels.model }} is full
          description: >-
            Its job has stopped, unless the table has when_full="drop" and loses the gradients of new keys.
            Raise its limit with `paramserver model grow`, and restart a job that has stopped.
      - alert: ParamserverTableFills
        expr: >-
          sum by (job, model, table) (max by (job, model, table, group) (paramserver_table_rows))
          > 0.9 * max by (job, model, table) (paramserver_table_max_rows)
          and sum by (job, model, table) (delta(paramserver_table_rows[1h])) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: Table {{ $labels.table }} of model {{ $labels.model }} is more than 90% full, and growing
          description: Raise its limit with `paramserver model grow`, or let its rows expire.
      # The processes of `paramserver serve` need their own scrape job, with any other name.
      - alert: ParamserverServeFails
        expr: >-
          sum by (job, model) (rate(paramserver_serving_requests_total{status=~"5.."}[1m]))
          > 0.01 * sum by (job, model) (rate(paramserver_serving_requests_total[1m]))
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: More than 1% of the predictions of model {{ $labels.model }} fail
          description: Status 503 means that rows cannot be read, and 500 that the predictor failed. See the process's log.
      - alert: ParamserverServeStale
        expr: paramserver_serving_staleness_seconds > 60
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} serves a stale version of model {{ $labels.model }}"
          description: It cannot reach a majority of the servers, or cannot load the newest version. Its log names the cause.
