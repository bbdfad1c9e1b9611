# What an operator should be told. critical: requests are failing or about to; warning: look at it today.
# What a target is, it has said itself (roost_build_info, on the last day): jobs may have any name.
groups:
  - name: roost-availability
    rules:
      - alert: RoostCoordinatorDown
        expr: up == 0 and ignoring (service, version) present_over_time(roost_build_info{service="coordinator"}[1d])
        for: 15s
        labels: {severity: critical}
        annotations:
          summary: Coordinator {{ $labels.instance }} does not answer.
          description: Its metrics port has been silent for 15 s. Nothing can be scheduled through it; requests that already run go on.
          runbook_url: docs/operations.md#when-things-die
      - alert: RoostNoLiveWorkers
        expr: sum by (instance) (roost_workers{liveness="live"}) == 0
        for: 15s
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} knows no live worker."
          description: Every Schedule call is refused with UNAVAILABLE. See that workers run and reach its gRPC port.
          runbook_url: docs/operations.md#when-things-die
      - alert: RoostWorkerDead
        expr: sum by (instance) (roost_workers{liveness="dead"}) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} worker(s) are dead as {{ $labels.instance }} sees them."
          description: Nothing was heard of them for the dead-after time. `roost state` names them. A worker that left for good is forgotten after an hour.
          runbook_url: docs/operations.md#when-things-die
      - alert: RoostWorkerUnreachable
        expr: up == 0 and ignoring (service, version) present_over_time(roost_build_info{service="worker"}[1d])
        for: 30s
        labels: {severity: warning}
        annotations:
          summary: Worker {{ $labels.instance }} cannot be scraped.
          description: Its metrics port has been silent for 30 s; the process is gone or its network is.
          runbook_url: docs/operations.md#when-things-die
      - alert: RoostWorkerDisconnected
        expr: roost_decider_connected == 0
        for: 15s
        labels: {severity: warning}
        annotations:
          summary: Worker {{ $labels.instance }} runs without its {{ $labels.decider }}.
          description: Its report stream has been down for 15 s (it reconnects by itself within 2 s where it can), so it gets no new work.
          runbook_url: docs/operations.md#when-things-die

  - name: roost-requests
    rules:
      - alert: RoostRefusalsHigh
        expr: cluster:roost_refusals:ratio_rate1m > 0.05
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value | humanizePercentage }} of Schedule calls are refused."
          description: roost_refusals_total by reason says why; NO_WORKERS and NO_CAPACITY are ours, UNKNOWN_MODEL is the caller's.
          runbook_url: docs/operations.md#when-requests-are-refused-or-fail
      - alert: RoostRequestsFailing
        expr: cluster:roost_requests_failed:ratio_rate1m > 0.01
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "{{ $value | humanizePercentage }} of generations fail."
          description: The engine broke or lost its model while generating. The workers' logs name the model and the cause.
          runbook_url: docs/operations.md#when-requests-are-refused-or-fail
      - alert: RoostQueueGrowing
        expr: instance:roost_queue_depth:sum > 10 and deriv(instance:roost_queue_depth:sum[2m]) > 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: The queue of {{ $labels.instance }} is {{ $value }} long and growing.
          description: Requests arrive faster than its slots serve them. Add workers, or slots where the hardware has room.
          runbook_url: docs/operations.md#when-a-request-is-slow

  # The share of requests that may go wrong is the budget; `cluster:roost_objective:ratio` in recording.rules.yml sets it. At 14.4 times the
  # rate that it is for, a month's budget lasts two days, at 6 times five. The short window has an alert end soon after its cause.
  - name: roost-objective
    rules:
      - alert: RoostErrorBudgetBurning
        expr: |
          cluster:roost_errors:ratio_rate5m > 14.4 * (1 - scalar(cluster:roost_objective:ratio))
            and cluster:roost_errors:ratio_rate1h > 14.4 * (1 - scalar(cluster:roost_objective:ratio))
        labels: {severity: critical}
        annotations:
          summary: "{{ $value | humanizePercentage }} of requests went wrong in five minutes, and too many in an hour."
          description: They fail on a worker, or find none. At this rate the errors that a month may have are used up in two days.
          runbook_url: docs/operations.md#when-requests-are-refused-or-fail
      - alert: RoostErrorBudgetLeaking
        expr: |
          cluster:roost_errors:ratio_rate30m > 6 * (1 - scalar(cluster:roost_objective:ratio))
            and cluster:roost_errors:ratio_rate6h > 6 * (1 - scalar(cluster:roost_objective:ratio))
        labels: {severity: warning}
        annotations:
          summary: "{{ $value | humanizePercentage }} of requests went wrong in half an hour, and too many in six."
          description: They fail on a worker, or find none. At this rate the errors that a month may have are used up in five days.
          runbook_url: docs/operations.md#when-requests-are-refused-or-fail

  - name: roost-models
    rules:
      - alert: RoostModelLoadsFailing
        # A counter's first sample is no increase, so a series that is younger than the window counts whole.
        expr: |
          sum by (instance, model) (
            increase(roost_model_loads_total{result="failed"}[5m]) > 0
              or (roost_model_loads_total{result="failed"} unless roost_model_loads_total offset 5m) > 0
          )
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} failed to load {{ $labels.model }}."
          description: The file is missing, corrupt or larger than it says, or the engine refused it. The worker's log has the engine's words.
          runbook_url: docs/operations.md#when-requests-are-refused-or-fail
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
        # Of few samples the slowest one is the percentile: it matters where it also adds up.
        expr: instance:roost_event_loop_lag_seconds:p99_rate1m > 0.1 and instance:roost_event_loop_lag_seconds:rate1m > 0.02
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: The event loop of {{ $labels.instance }} is late by {{ $value | humanizeDuration }}.
          description: Something blocks it or the processor is not enough; reports, heartbeats and tokens are late by as much.
          runbook_url: docs/operations.md#when-a-process-cannot-keep-up
      - alert: RoostDecisionsSlow
        expr: instance:roost_decision_seconds:p99_rate1m > 0.005 and instance:roost_decision_seconds:rate1m > 0.01
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} takes {{ $value | humanizeDuration }} for a decision (p99)."
          description: A decision is microseconds of work; this is a full processor or a view far larger than usual.
          runbook_url: docs/operations.md#when-a-process-cannot-keep-up
      - alert: RoostReportsStale
        expr: roost_report_age_seconds > 3
        for: 10s
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} decides with reports that are {{ $value | humanizeDuration }} old."
          description: A live worker reports each second. The oldest report of a live worker is older than three.
          runbook_url: docs/operations.md#when-a-process-cannot-keep-up
      - alert: RoostReportsInvalid
        expr: |
          sum by (instance) (
            increase(roost_reports_total{result="invalid"}[5m]) > 0
              or (roost_reports_total{result="invalid"} unless roost_reports_total offset 5m) > 0
          )
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} receives reports it cannot use."
          description: A worker of another version, or something else that speaks to ReportLoad. The coordinator's log names the field.
          runbook_url: docs/operations.md#when-requests-are-refused-or-fail
      - alert: RoostConfigFileBroken
        expr: max by (instance, file) (roost_config_file_broken) > 0
        for: 30s
        labels: {severity: warning}
        annotations:
          summary: The {{ $labels.file }} file of {{ $labels.instance }} is missing or has an error.
          description: Only valid lines of a tokens file count; a tenants file keeps its last valid limits. The log names the error.
          runbook_url: docs/operations.md#when-requests-are-refused-or-fail
      - alert: RoostLogsLost
        expr: sum by (instance) (increase(roost_log_write_errors_total[5m])) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} cannot write its log file."
          description: The disk is full or the path is not writable; the log goes to standard error instead.
          runbook_url: docs/operations.md#when-a-process-cannot-keep-up
