# Prometheus alerts, based on the metrics from metrics-sink (see docs/reference/metrics.md) and RabbitMQ's built-in exporter.
# Load this file with `rule_files` in prometheus.yml. tests/prometheus/alerts.yml shows when each alert fires.

groups:
  - name: fogactors-tasks
    rules:
      - alert: FogactorsBacklog
        expr: max by (vhost, queue) (rabbitmq_detailed_queue_messages_ready{queue=~"(tasks|work|rpc|events)[.].+"}) > 5000
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: 'Queue {{ $labels.queue }} has a backlog of {{ $value | printf "%.0f" }} messages.'
          description: >-
            Start more workers. By default, tier and call queues reject new messages at 10,000, a service's queues
            reject new messages at 1,000,000, and event queues drop their oldest messages at 100,000.
            `fogactors queues` estimates how long the backlog will take to clear.

      - alert: FogactorsNoConsumer
        # A full worker stops consuming from a queue whose tasks it cannot start, but not from the queues of the other
        # priorities. The `family` label groups those queues.
        expr: >-
          max by (vhost, queue) (
            label_replace(rabbitmq_detailed_queue_messages_ready{queue=~"(tasks|work|rpc|events)[.].+"} > 0,
              "family", "$1$2$3$4", "queue", "(work[.].+?)(?:[.]high|[.]low)?|(tasks)[.][a-z_]+(.*)|(.+)")
            unless on (vhost, family) label_replace(rabbitmq_detailed_queue_consumers > 0,
              "family", "$1$2$3$4", "queue", "(work[.].+?)(?:[.]high|[.]low)?|(tasks)[.][a-z_]+(.*)|(.+)")
          )
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: 'Queue {{ $labels.queue }} has {{ $value | printf "%.0f" }} messages but no consumer.'
          description: >-
            The queue's workers are stopped or paused. `fogactors status` shows the command that starts them. If they
            are paused, run `fogactors resume`.

      - alert: FogactorsDeadLetters
        # The second clause covers newly started processes, because increase() ignores the first value of a series.
        expr: >-
          sum by (reason) (increase(fogactors_dead_letters_total[10m])) > 0
          or sum by (reason) (fogactors_dead_letters_total unless fogactors_dead_letters_total offset 10m) > 0
        labels: {severity: warning}
        annotations:
          summary: 'Tasks or messages failed permanently (reason: {{ $labels.reason }}).'
          description: >-
            List them with `fogactors dlq list --newer-than 15m`, and inspect one with `fogactors dlq show ID`. Fix the
            cause, then run `fogactors dlq replay ID`.

      - alert: FogactorsReaperMissing
        expr: >-
          max by (queue) (fogactors_queue_messages) > 0 unless on () fogactors_store_unavailable > 0
          or absent(fogactors_queue_messages{queue="dlq"}) and on () group(fogactors_report_age_seconds)
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: 'No reaper is processing the queue {{ $labels.queue }}.'
          description: >-
            Dead letters and pending results stay queued until a reaper stores them. Run `fogactors ping` to check
            whether a reaper is running, and start one with `fogactors run dlq-reaper`.

  - name: fogactors-actors
    rules:
      - alert: FogactorsActorsBlocked
        # The delay allows for a rolling deploy, during which old workers block the actors that new workers have saved.
        expr: max by (type) (fogactors_actors_blocked) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: 'Actors of type {{ $labels.type }} are blocked ({{ $value | printf "%.0f" }} in total).'
          description: >-
            A blocked actor handles no messages. `fogactors actor list` shows the cause, which is usually a state or a
            message that the deployed code cannot read. Deploy compatible code, or turn the first message into a dead
            letter with `fogactors actor skip ADDRESS`.

      - alert: FogactorsActorsStalled
        # A busy type may always have ready actors, but their number decreases at times. resets() counts the decreases.
        expr: max by (type) (fogactors_actors_ready > 0 unless resets(fogactors_actors_ready[5m]) > 0)
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: 'Actors of type {{ $labels.type }} are waiting for a worker ({{ $value | printf "%.0f" }} in total).'
          description: >-
            No worker is running this class, or its workers cannot keep up. Messages stay in their mailboxes, and asks
            time out. Run `fogactors status`, and start a worker for the service. If the class sets `on`, the worker
            needs that label or node name.

  - name: fogactors-processes
    rules:
      - alert: FogactorsNoReports
        expr: absent(fogactors_report_age_seconds)
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: No fogactors process is reporting metrics.
          description: >-
            Either metrics-sink or a majority of the brokers is down. Run `fogactors ping` to check whether the broker
            responds.

      - alert: FogactorsHeartbeatMissing
        # A process that shuts down normally marks its last report. The last clause suppresses this alert while no
        # process is reporting, because FogactorsNoReports covers that case. A restarted sink does not list a process
        # until its next report, so the third clause allows more time for processes that report rarely.
        expr: >-
          group by (node, role) (last_over_time(fogactors_process_stopped[1h]) == 0)
          unless group by (node, role) (fogactors_process_stopped)
          unless group by (node, role) (last_over_time(fogactors_report_interval_seconds[15m]) > 30)
          and on () group(fogactors_process_stopped)
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: '{{ $labels.role }} on {{ $labels.node }} stopped reporting without shutting down.'
          description: >-
            The process has crashed or hung, or its machine or network is down. Other workers take over its tasks. Run
            `fogactors nodes` to list the live processes, and restart the missing one. This alert resolves an hour after
            the last report.

      - alert: FogactorsStoreUnavailable
        expr: max by (node) (fogactors_store_unavailable) > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: '{{ $labels.node }} cannot reach Redis.'
          description: >-
            Tasks are still running, but their results are accumulating in the results.pending queue. Run
            `fogactors nodes` on this machine to see the error, then start Redis or fix the network.

      - alert: FogactorsStoreMemoryLow
        expr: max(fogactors_store_pressure) > 0.6
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: 'The store is using {{ $value | humanizePercentage }} of its available memory.'
          description: >-
            Above 75%, results are evicted before they expire. `fogactors status` shows the usage by kind and the
            effective retention. Give the store more memory, or set a shorter `result_ttl` on frequent tasks.

      - alert: FogactorsStoreBackpressure
        expr: max(fogactors_store_backpressure) > 0
        for: 3m
        labels: {severity: critical}
        annotations:
          summary: Results are delayed because the store is short of memory.
          description: >-
            The results of the last 30 seconds fill the store, or running flows have used up their share. Give the store
            more memory, return smaller values, or cancel flows. `fogactors status` shows the cause.

      - alert: FogactorsStoreShareLow
        expr: max by (kind) (fogactors_store_data_bytes > 0.8 * fogactors_store_data_limit_bytes) > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: 'The store has little memory left for {{ $labels.kind }}.'
          description: >-
            This data is never evicted, so the store will reject new data of this kind. `fogactors status` shows how to
            reduce it.

      - alert: FogactorsLoopBlocked
        expr: sum by (node, role) (increase(fogactors_loop_blocks_total[15m])) > 0
        labels: {severity: warning}
        annotations:
          summary: 'The event loop of {{ $labels.role }} on {{ $labels.node }} was blocked for at least 30 seconds.'
          description: >-
            A task or handler ran blocking code without `await`. The process's LoopBlocked log event gives its name,
            file and line. Run such tasks in a thread or a separate process.

      - alert: FogactorsClockSkew
        expr: abs(fogactors_node_clock_skew_seconds) > 5
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: 'The clock on {{ $labels.node }} is off by {{ $value | humanizeDuration }}.'
          description: >-
            fogactors tolerates clock skew, but certificate validation and timestamps in other logs may be affected.
            Enable NTP with `timedatectl set-ntp true`.

      - alert: FogactorsNodeMemory
        expr: fogactors_node_memory_used_bytes / fogactors_node_memory_bytes > 0.9
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: '{{ $labels.node }} is using {{ $value | humanizePercentage }} of its memory.'
          description: >-
            The kernel kills processes when memory runs out. `fogactors nodes` shows how much memory each tier's tasks
            use. Set `[node] memory_mb` to limit it.

  - name: fogactors-fleet
    rules:
      - alert: FogactorsNodeLost
        # The delay gives running nodes time to reconnect after a store outage.
        expr: max by (node) (fogactors_node_lost) > 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: '{{ $labels.node }} is lost.'
          description: >-
            Its heartbeats stopped without a graceful shutdown. Check the machine and its network. This alert resolves
            when the node returns, or when you run `fogactors nodes forget NODE`.

      - alert: FogactorsUplinkDown
        expr: max by (node) (fogactors_uplink_forwarding unless fogactors_node_lost > 0) == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: 'The uplink of {{ $labels.node }} is offline or paused.'
          description: Messages for the center are waiting on the site's disk. `fogactors status` shows the cause.

      - alert: FogactorsUplinkBacklog
        expr: max by (node) (fogactors_uplink_backlog_bytes / (fogactors_uplink_budget_bytes > 0)) >= 0.8
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: 'The backlog of {{ $labels.node }} uses {{ $value | humanizePercentage }} of its budget.'
          description: >-
            At the budget, the site rejects new messages or drops the oldest. Restore the uplink, or raise
            `[uplink] budget_mb`.

      - alert: FogactorsUplinkOverflow
        # increase() on the counters would miss a site that overflowed before its first contact.
        expr: time() - max by (node) (fogactors_uplink_overflow_timestamp_seconds > 0) < 3600
        labels: {severity: critical}
        annotations:
          summary: '{{ $labels.node }} rejected or dropped messages because its backlog was full.'
          description: >-
            These messages will not reach the center. `fogactors status` shows how many there were. Restore the uplink,
            or raise `[uplink] budget_mb`.

  - name: fogactors-broker
    rules:
      - alert: FogactorsBrokerBlocked
        expr: rabbitmq_alarms_memory_used_watermark + rabbitmq_alarms_free_disk_space_watermark > 0
        labels: {severity: critical}
        annotations:
          summary: 'RabbitMQ is blocking publishers because {{ $labels.instance }} is low on memory or disk space.'
          description: >-
            Workers keep running, but no tasks can be submitted. Run `rabbitmqctl status` on this node to see which
            alarm is active. Free disk space, or start more workers to empty the queues.

      - alert: FogactorsBrokerMemory
        expr: rabbitmq_process_resident_memory_bytes / rabbitmq_resident_memory_limit_bytes > 0.8
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: 'RabbitMQ on {{ $labels.instance }} uses {{ $value | humanizePercentage }} of its memory limit.'
          description: >-
            RabbitMQ blocks publishers at 100%. Run `rabbitmq-diagnostics memory_breakdown` on this node to see what is
            using the memory.

      - alert: FogactorsBrokerDisk
        expr: rabbitmq_disk_space_available_bytes < 2.5 * rabbitmq_disk_space_available_limit_bytes
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: 'RabbitMQ on {{ $labels.instance }} has only {{ $value | humanize1024 }}B of free disk space.'
          description: >-
            RabbitMQ blocks publishers when free space falls below `disk_free_limit`. Check disk usage on this machine
            with `df -h` and `docker system df`, and free some space.

      - alert: FogactorsQuorumCritical
        expr: max by (condition) (fogactors_cluster_conditions{condition=~"quorum_critical|quorum_lost"}) > 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: Queues have lost their quorum, or will lose it if one more broker stops.
          description: >-
            Do not stop any brokers. Run `rabbitmqctl cluster_status` on a running broker to find the node that is down,
            and restart that node.

      - alert: FogactorsBrokerNodeDown
        expr: >-
          max by (condition) (fogactors_cluster_conditions{condition=~"node_down|partition"}) > 0
          or max by (instance) (rabbitmq_unreachable_cluster_peers_count) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: A RabbitMQ node is down or unreachable from another node.
          description: >-
            Run `rabbitmqctl cluster_status` on a running broker to identify the node. Restart it or fix the network,
            and the cluster recovers automatically.
