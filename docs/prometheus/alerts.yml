# Alerts for Prometheus, from the series of metrics-sink (docs/metrics.md) and of RabbitMQ's own exporter.
# Load it with `rule_files` in prometheus.yml. tests/prometheus/alerts.yml shows when each alert fires.

groups:
  - name: fogactors-tasks
    rules:
      - alert: FogactorsBacklog
        expr: max by (vhost, queue) (rabbitmq_detailed_queue_messages_ready{queue=~"(tasks|work|rpc|events)[.].+"}) > 5000
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: '{{ $value | printf "%.0f" }} messages wait in the queue {{ $labels.queue }}.'
          description: >-
            By default a queue refuses tasks and calls from 10,000 on, and a queue of events drops its oldest from 100,000 on.
            `fogactors queues` says how long it takes the workers. Start more of them.

      - alert: FogactorsNoConsumer
        expr: >-
          max by (vhost, queue) (rabbitmq_detailed_queue_messages_ready{queue=~"(tasks|work|rpc|events)[.].+"}) > 0
          unless max by (vhost, queue) (rabbitmq_detailed_queue_consumers) > 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: '{{ $value | printf "%.0f" }} messages wait in the queue {{ $labels.queue }}, and nobody reads it.'
          description: >-
            Its workers do not run, or they are paused. `fogactors status` names the command that starts them; after a pause run
            `fogactors resume`.

      - alert: FogactorsDeadLetters
        # The second part is for processes that have just started: increase() does not count the first value of a series.
        expr: >-
          sum by (reason) (increase(fogactors_dead_letters_total[10m])) > 0
          or sum by (reason) (fogactors_dead_letters_total unless fogactors_dead_letters_total offset 10m) > 0
        labels: {severity: warning}
        annotations:
          summary: 'Tasks or messages were given up on: {{ $labels.reason }}.'
          description: >-
            `fogactors dlq list --newer-than 15m` lists them, and `fogactors dlq show ID` says why. Repair the cause, then run
            `fogactors dlq replay ID`.

      - alert: FogactorsReaperMissing
        expr: >-
          max by (queue) (fogactors_queue_messages) > 0 unless on () fogactors_store_unavailable > 0
          or absent(fogactors_queue_messages{queue="dlq"}) and on () group(fogactors_report_age_seconds)
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: 'Nobody empties the queue {{ $labels.queue }}.'
          description: >-
            Dead letters and late results wait there until a reaper stores them. `fogactors ping` shows whether one runs; start it
            with `fogactors run dlq-reaper`.

  - name: fogactors-processes
    rules:
      - alert: FogactorsNoReports
        expr: absent(fogactors_report_age_seconds)
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: No process reports to Prometheus.
          description: >-
            Most brokers are down, or metrics-sink is. `fogactors ping` shows whether the broker answers.

      - alert: FogactorsHeartbeatMissing
        # A process that is stopped in order says so in its last report. The last part keeps this alert silent while nobody
        # reports, which is FogactorsNoReports.
        expr: >-
          group by (node, role) (last_over_time(fogactors_process_stopped[1h]) == 0)
          unless group by (node, role) (fogactors_process_stopped)
          and on () group(fogactors_process_stopped)
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: '{{ $labels.role }} on {{ $labels.node }} is silent and was not stopped.'
          description: >-
            The process crashed or hangs, or its machine or network is down. Others take over its tasks. `fogactors nodes` lists
            the processes that live; start it again. This alert ends an hour after the last report.

      - alert: FogactorsStoreUnavailable
        expr: max by (node) (fogactors_store_unavailable) > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: '{{ $labels.node }} cannot reach Redis.'
          description: >-
            Tasks run, but their results wait in the queue results.pending. `fogactors nodes` on this machine prints
            the error. Start Redis, or repair the network.

      - alert: FogactorsLoopBlocked
        expr: sum by (node, role) (increase(fogactors_loop_blocks_total[15m])) > 0
        labels: {severity: warning}
        annotations:
          summary: 'The event loop of {{ $labels.role }} on {{ $labels.node }} was blocked for half a minute or longer.'
          description: >-
            A task or handler computes or waits without `await`. The log event LoopBlocked of this process names it, with file and
            line. Run such a task in a thread or process.

      - alert: FogactorsClockSkew
        expr: abs(fogactors_node_clock_skew_seconds) > 5
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: 'The clock of {{ $labels.node }} is wrong by {{ $value | humanizeDuration }}.'
          description: >-
            fogactors works all the same, but certificates and the times in other logs may not. Set the clock by NTP:
            `timedatectl set-ntp true`.

      - alert: FogactorsNodeMemory
        expr: fogactors_node_memory_used_bytes / fogactors_node_memory_bytes > 0.9
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: '{{ $value | humanizePercentage }} of the memory of {{ $labels.node }} is in use.'
          description: >-
            From 100 % on the kernel kills processes. `fogactors nodes` shows what the tasks of its tiers take. Give them less with
            `[node] memory_mb`.

  - name: fogactors-broker
    rules:
      - alert: FogactorsBrokerBlocked
        expr: rabbitmq_alarms_memory_used_watermark + rabbitmq_alarms_free_disk_space_watermark > 0
        labels: {severity: critical}
        annotations:
          summary: 'RabbitMQ takes no messages, because {{ $labels.instance }} is short of memory or disk.'
          description: >-
            Workers go on, and nobody can submit. `rabbitmqctl status` on this node says what it is short of. Free disk space, or
            start workers that empty the queues.

      - alert: FogactorsBrokerMemory
        expr: rabbitmq_process_resident_memory_bytes / rabbitmq_resident_memory_limit_bytes > 0.8
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: 'RabbitMQ on {{ $labels.instance }} uses {{ $value | humanizePercentage }} of its memory limit.'
          description: >-
            At 100 % nobody can publish. `rabbitmq-diagnostics memory_breakdown` on this node says what takes it.

      - alert: FogactorsBrokerDisk
        expr: rabbitmq_disk_space_available_bytes < 2.5 * rabbitmq_disk_space_available_limit_bytes
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: 'RabbitMQ on {{ $labels.instance }} has only {{ $value | humanize1024 }}B of disk left.'
          description: >-
            At `disk_free_limit` nobody can publish. Free space on this machine: `df -h`, `docker system df`.

      - alert: FogactorsQuorumCritical
        expr: max by (condition) (fogactors_cluster_conditions{condition=~"quorum_critical|quorum_lost"}) > 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: When one more broker stops, queues stop as well.
          description: >-
            Stop no broker now. `rabbitmqctl cluster_status` on a broker names the one that is down. Start it again.

      - alert: FogactorsBrokerNodeDown
        expr: >-
          max by (condition) (fogactors_cluster_conditions{condition=~"node_down|partition"}) > 0
          or max by (instance) (rabbitmq_unreachable_cluster_peers_count) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: A node of the RabbitMQ cluster is down, or cannot be reached by another.
          description: >-
            `rabbitmqctl cluster_status` on a broker names it. Start it again, or repair the network. The cluster heals by itself.
