groups:
  - name: paramserver
    rules:
      - alert: ParamserverGroupWithoutLeader
        expr: sum by (job, group) (paramserver_group_leading) == 0
        for: 10s
        labels: {severity: critical}
        annotations:
          summary: Group {{ $labels.group }} has no leader
          description: Steps of the models in it wait. `paramserver status` says which nodes it lacks.
      - alert: ParamserverNodeDown
        expr: up{job="paramserver"} == 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} does not answer"
          description: Groups of three go on without one node, and stop without two.
      - alert: ParamserverAlarm
        expr: paramserver_alarms > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has {{ $value }} alarms"
          description: "`paramserver status` has their words, each with what to do."
      - alert: ParamserverDiskFull
        expr: paramserver_disk_full == 1
        labels: {severity: critical}
        annotations:
          summary: The disk of {{ $labels.instance }} is full
          description: Its leaders refuse writes until there is space in the data folder.
      - alert: ParamserverDiskFills
        expr: paramserver_disk_free_bytes < 0.1 * paramserver_disk_size_bytes
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Less than a tenth of the disk of {{ $labels.instance }} is free
      - alert: ParamserverReplicaBehind
        expr: paramserver_replica_lag_entries > 1000
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Node {{ $labels.node }} lacks {{ $value }} entries of group {{ $labels.group }}
          description: The group does not survive another failure until it has caught up.
      - alert: ParamserverLeadersChange
        expr: sum by (job, group) (increase(paramserver_group_leader_changes_total[10m])) > 5
        labels: {severity: warning}
        annotations:
          summary: Group {{ $labels.group }} changed its leader {{ $value }} times in ten minutes
          description: Look at the lag of the event loop and at the disk, then at the network.
      - alert: ParamserverLoopLate
        expr: histogram_quantile(0.99, sum by (instance, le) (rate(paramserver_loop_lag_seconds_bucket[5m]))) > 0.15
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The event loop of {{ $labels.instance }} is late
          description: Near the election timeout (300 ms) leaders change without a fault. Give the machine more cores.
      - alert: ParamserverTrainingStands
        expr: >-
          sum by (job, model) (paramserver_model_push_streams{mode!="rounds"}) > 0
          and max by (job, model) (rate(paramserver_model_steps_total[5m])) == 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: Model {{ $labels.model }} has workers, and has made no step for ten minutes
          description: "`paramserver_rank_last_total` and `paramserver status` say whom it waits for."
