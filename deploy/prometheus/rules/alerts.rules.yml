# Roost alerts. critical: requests are failing or about to fail. warning: investigate today.
# Targets are identified by their roost_build_info over the last day, so jobs may have any name.
groups:
  - name: roost-availability
    rules:
      - alert: RoostCoordinatorDown
        expr: up == 0 and ignoring (service, version) present_over_time(roost_build_info{service="coordinator"}[1d])
        for: 15s
        labels: {severity: critical}
        annotations:
          summary: Coordinator {{ $labels.instance }} is down.
          description: Scrapes have failed for 15 s. It cannot schedule new requests; running requests continue.
          runbook_url: docs/operations.md#when-a-process-fails
      - alert: RoostNoLiveWorkers
        expr: sum by (instance) (roost_workers{liveness="live"}) == 0
        for: 15s
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} has no live workers."
          description: Every Schedule call is rejected with UNAVAILABLE. Check that workers are running and can reach its gRPC port.
          runbook_url: docs/operations.md#when-a-process-fails
      - alert: RoostWorkerDead
        expr: sum by (instance) (roost_workers{liveness="dead"}) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} worker(s) are dead according to {{ $labels.instance }}."
          description: They sent no report within the dead-after time. `roost state` lists them. Dead workers are removed after 1 hour.
          runbook_url: docs/operations.md#when-a-process-fails
      - alert: RoostWorkerUnreachable
        expr: up == 0 and ignoring (service, version) present_over_time(roost_build_info{service="worker"}[1d])
        for: 30s
        labels: {severity: warning}
        annotations:
          summary: Worker {{ $labels.instance }} cannot be scraped.
          description: Scrapes have failed for 30 s. The process or its network is down.
          runbook_url: docs/operations.md#when-a-process-fails
      - alert: RoostWorkerDisconnected
        expr: roost_decider_connected == 0
        for: 15s
        labels: {severity: warning}
        annotations:
          summary: Worker {{ $labels.instance }} is disconnected from its {{ $labels.decider }}.
          description: Its report stream has been down for 15 s, so it gets no new requests. It normally reconnects within 2 s.
          runbook_url: docs/operations.md#when-a-process-fails

  - name: roost-requests
    rules:
      - alert: RoostRefusalsHigh
        expr: cluster:roost_refusals:ratio_rate1m > 0.05
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value | humanizePercentage }} of Schedule calls are rejected."
          description: See roost_refusals_total by reason. NO_WORKERS and NO_CAPACITY are cluster problems; UNKNOWN_MODEL is a client error.
          runbook_url: docs/operations.md#when-requests-are-rejected-or-fail
      - alert: RoostRequestsFailing
        expr: cluster:roost_requests_failed:ratio_rate1m > 0.01
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "{{ $value | humanizePercentage }} of generations fail."
          description: The engine failed or lost its model while generating. The workers' logs name the model and the cause.
          runbook_url: docs/operations.md#when-requests-are-rejected-or-fail
      - alert: RoostQueueGrowing
        expr: instance:roost_queue_depth:sum > 10 and deriv(instance:roost_queue_depth:sum[2m]) > 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: The queue of {{ $labels.instance }} is {{ $value }} long and growing.
          description: Requests arrive faster than its slots serve them. Add workers, or slots if the hardware allows.
          runbook_url: docs/operations.md#when-a-request-is-slow

  # Error budget burn rates; `cluster:roost_objective:ratio` in recording.rules.yml sets the SLO. At a burn rate of 14.4 the monthly budget
  # lasts 2 days, and at 6 it lasts 5 days. The short window resolves an alert soon after the errors stop.
  - name: roost-objective
    rules:
      - alert: RoostErrorBudgetBurning
        expr: |
          cluster:roost_errors:ratio_rate5m > 14.4 * (1 - scalar(cluster:roost_objective:ratio))
            and cluster:roost_errors:ratio_rate1h > 14.4 * (1 - scalar(cluster:roost_objective:ratio))
        labels: {severity: critical}
        annotations:
          summary: "{{ $value | humanizePercentage }} of requests failed in the last 5 minutes, and the 1-hour error rate is too high."
          description: Requests fail on a worker or find no worker. At this rate the monthly error budget lasts 2 days.
          runbook_url: docs/operations.md#when-requests-are-rejected-or-fail
      - alert: RoostErrorBudgetLeaking
        expr: |
          cluster:roost_errors:ratio_rate30m > 6 * (1 - scalar(cluster:roost_objective:ratio))
            and cluster:roost_errors:ratio_rate6h > 6 * (1 - scalar(cluster:roost_objective:ratio))
        labels: {severity: warning}
        annotations:
          summary: "{{ $value | humanizePercentage }} of requests failed in the last 30 minutes, and the 6-hour error rate is too high."
          description: Requests fail on a worker or find no worker. At this rate the monthly error budget lasts 5 days.
          runbook_url: docs/operations.md#when-requests-are-rejected-or-fail

  - name: roost-models
    rules:
      - alert: RoostModelLoadsFailing
        # increase() ignores a counter's first sample, so a series younger than the window counts in full.
        expr: |
          sum by (instance, model) (
            increase(roost_model_loads_total{result="failed"}[5m]) > 0
              or (roost_model_loads_total{result="failed"} unless roost_model_loads_total offset 5m) > 0
          )
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} failed to load {{ $labels.model }}."
          description: The file is missing, corrupt or larger than declared, or the engine rejected it. The worker's log has the engine's error.
          runbook_url: docs/operations.md#when-requests-are-rejected-or-fail
      - alert: RoostCacheThrashing
        expr: cluster:roost_evictions_per_lookup:ratio_rate5m > 0.5
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value | humanizePercentage }} of lookups evict a model."
          description: More models are hot than memory holds, so most requests wait for a load. Give workers more memory or serve fewer models.
          runbook_url: docs/operations.md#when-a-request-is-slow

  - name: roost-control-plane
    rules:
      - alert: RoostEventLoopLag
        # With few samples the percentile is just the slowest one, so also require significant total lag.
        expr: instance:roost_event_loop_lag_seconds:p99_rate1m > 0.1 and instance:roost_event_loop_lag_seconds:rate1m > 0.02
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: The event loop of {{ $labels.instance }} is late by {{ $value | humanizeDuration }}.
          description: The loop is blocked or short of CPU. Reports, heartbeats and tokens are delayed by the same amount.
          runbook_url: docs/operations.md#when-a-process-cannot-keep-up
      - alert: RoostDecisionsSlow
        expr: instance:roost_decision_seconds:p99_rate1m > 0.005 and instance:roost_decision_seconds:rate1m > 0.01
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} takes {{ $value | humanizeDuration }} for a decision (p99)."
          description: A decision normally takes microseconds. The CPU is saturated, or the cluster is unusually large.
          runbook_url: docs/operations.md#when-a-process-cannot-keep-up
      - alert: RoostReportsStale
        expr: roost_report_age_seconds > 3
        for: 10s
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} schedules with reports that are {{ $value | humanizeDuration }} old."
          description: Workers report every second, but a live worker's latest report is more than 3 s old.
          runbook_url: docs/operations.md#when-a-process-cannot-keep-up
      - alert: RoostReportsInvalid
        expr: |
          sum by (instance) (
            increase(roost_reports_total{result="invalid"}[5m]) > 0
              or (roost_reports_total{result="invalid"} unless roost_reports_total offset 5m) > 0
          )
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} receives invalid worker reports."
          description: They come from a worker of another version, or another program calling ReportLoad. The coordinator's log names the field.
          runbook_url: docs/operations.md#when-requests-are-rejected-or-fail
      - alert: RoostConfigFileBroken
        expr: max by (instance, file) (roost_config_file_broken) > 0
        for: 30s
        labels: {severity: warning}
        annotations:
          summary: The {{ $labels.file }} file of {{ $labels.instance }} is missing or has an error.
          description: Only valid lines of a tokens file count; a models or tenants file keeps its last valid content. The log names the error.
          runbook_url: docs/operations.md#when-requests-are-rejected-or-fail
      - alert: RoostLogsLost
        expr: sum by (instance) (increase(roost_log_write_errors_total[5m])) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} cannot write its log file."
          description: The disk is full or the path is not writable; the log goes to standard error instead.
          runbook_url: docs/operations.md#when-a-process-cannot-keep-up
