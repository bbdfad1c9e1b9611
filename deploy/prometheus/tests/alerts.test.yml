# promtool test rules alerts.test.yml
rule_files: [../rules/recording.rules.yml, ../rules/alerts.rules.yml]
evaluation_interval: 5s
fuzzy_compare: true

tests:
  - name: a healthy cluster is quiet
    interval: 5s
    input_series:
      - {series: 'up{job="roost-coordinator",instance="coordinator"}', values: 1x120}
      - {series: 'up{job="roost-worker",instance="worker-1"}', values: 1x120}
      - {series: 'roost_build_info{job="roost-coordinator",instance="coordinator",service="coordinator",version="1"}', values: 1x120}
      - {series: 'roost_build_info{job="roost-worker",instance="worker-1",service="worker",version="1"}', values: 1x120}
      - {series: 'roost_workers{instance="coordinator",liveness="live"}', values: 3x120}
      - {series: 'roost_workers{instance="coordinator",liveness="suspect"}', values: 0x120}
      - {series: 'roost_workers{instance="coordinator",liveness="dead"}', values: 0x120}
      - {series: 'roost_report_age_seconds{instance="coordinator"}', values: 0.9x120}
      - {series: 'roost_reports_total{instance="coordinator",result="accepted"}', values: 0+15x120}
      - {series: 'roost_reports_total{instance="coordinator",result="invalid"}', values: 0x120}
      - {series: 'roost_decider_connected{instance="worker-1",decider="coordinator"}', values: 1x120}
      - {series: 'roost_decisions_total{instance="coordinator",policy="weighted-score",action="SERVE"}', values: 0+100x120}
      - {series: 'roost_refusals_total{instance="coordinator",reason="UNKNOWN_MODEL"}', values: 0+1x120}
      - {series: 'roost_requests_total{instance="worker-1",model="a",result="ok"}', values: 0+100x120}
      - {series: 'roost_cache_lookups_total{instance="worker-1",model="a",result="hit"}', values: 0+100x120}
      - {series: 'roost_queue_depth{instance="worker-1",priority="0"}', values: 2x120}
    alert_rule_test:
      - {eval_time: 9m, alertname: RoostCoordinatorDown}
      - {eval_time: 9m, alertname: RoostNoLiveWorkers}
      - {eval_time: 9m, alertname: RoostWorkerDead}
      - {eval_time: 9m, alertname: RoostWorkerUnreachable}
      - {eval_time: 9m, alertname: RoostWorkerDisconnected}
      - {eval_time: 9m, alertname: RoostRefusalsHigh}
      - {eval_time: 9m, alertname: RoostRequestsFailing}
      - {eval_time: 9m, alertname: RoostErrorBudgetBurning}
      - {eval_time: 9m, alertname: RoostErrorBudgetLeaking}
      - {eval_time: 9m, alertname: RoostQueueGrowing}
      - {eval_time: 9m, alertname: RoostModelLoadsFailing}
      - {eval_time: 9m, alertname: RoostCacheThrashing}
      - {eval_time: 9m, alertname: RoostEventLoopLag}
      - {eval_time: 9m, alertname: RoostDecisionsSlow}
      - {eval_time: 9m, alertname: RoostReportsStale}
      - {eval_time: 9m, alertname: RoostReportsInvalid}
      - {eval_time: 9m, alertname: RoostLogsLost}
      - {eval_time: 9m, alertname: RoostConfigFileBroken}

  - name: a tokens file that stays broken fires after 30 s, and a valid tenants file does not
    interval: 5s
    input_series:
      - {series: 'roost_config_file_broken{instance="coordinator",file="tokens"}', values: 1x20}
      - {series: 'roost_config_file_broken{instance="coordinator",file="tenants"}', values: 0x20}
    alert_rule_test:
      - {eval_time: 20s, alertname: RoostConfigFileBroken}
      - eval_time: 40s
        alertname: RoostConfigFileBroken
        exp_alerts:
          - exp_labels: {severity: warning, instance: coordinator, file: tokens}
            exp_annotations:
              summary: The tokens file of coordinator is missing or has an error.
              description: Only valid lines of a tokens file count; a models or tenants file keeps its last valid content. The log names the error.
              runbook_url: docs/operations.md#when-requests-are-rejected-or-fail

  - name: a coordinator that is down fires after 15 s, whatever its job is called; unrelated targets do not
    interval: 5s
    input_series:
      - {series: 'up{job="deciders",instance="coordinator"}', values: 1x11 0x20}
      - {series: 'roost_build_info{job="deciders",instance="coordinator",service="coordinator",version="1"}', values: 1x11 stale}
      - {series: 'up{job="deciders",instance="database"}', values: 0x31}
    alert_rule_test:
      - {eval_time: 70s, alertname: RoostCoordinatorDown}
      - eval_time: 80s
        alertname: RoostCoordinatorDown
        exp_alerts:
          - exp_labels: {severity: critical, job: deciders, instance: coordinator}
            exp_annotations:
              summary: Coordinator coordinator is down.
              description: Scrapes have failed for 15 s. It cannot schedule new requests; running requests continue.
              runbook_url: docs/operations.md#when-a-process-fails

  - name: one dead worker of three, then none alive
    interval: 5s
    input_series:
      - {series: 'roost_workers{instance="coordinator",liveness="live"}', values: 3x11 2x12 0x24}
      - {series: 'roost_workers{instance="coordinator",liveness="dead"}', values: 0x11 1x12 3x24}
    alert_rule_test:
      - {eval_time: 30s, alertname: RoostWorkerDead}
      - eval_time: 70s
        alertname: RoostWorkerDead
        exp_alerts:
          - exp_labels: {severity: warning, instance: coordinator}
            exp_annotations:
              summary: 1 worker(s) are dead according to coordinator.
              description: They sent no report within the dead-after time. `roost state` lists them. Dead workers are removed after 1 hour.
              runbook_url: docs/operations.md#when-a-process-fails
      - {eval_time: 110s, alertname: RoostNoLiveWorkers}
      - eval_time: 150s
        alertname: RoostNoLiveWorkers
        exp_alerts:
          - exp_labels: {severity: critical, instance: coordinator}
            exp_annotations:
              summary: coordinator has no live workers.
              description: Every Schedule call is rejected with UNAVAILABLE. Check that workers are running and can reach its gRPC port.
              runbook_url: docs/operations.md#when-a-process-fails

  - name: a worker that is gone, and one that lost its coordinator
    interval: 5s
    input_series:
      - {series: 'up{job="roost-worker",instance="worker-1"}', values: 1 0x20}
      - {series: 'roost_build_info{job="roost-worker",instance="worker-1",service="worker",version="1"}', values: 1 stale}
      - {series: 'up{job="roost-worker",instance="worker-2"}', values: 1x20}
      - {series: 'roost_decider_connected{job="roost-worker",instance="worker-2",decider="coordinator"}', values: 0x20}
    alert_rule_test:
      - eval_time: 60s
        alertname: RoostWorkerUnreachable
        exp_alerts:
          - exp_labels: {severity: warning, job: roost-worker, instance: worker-1}
            exp_annotations:
              summary: Worker worker-1 cannot be scraped.
              description: Scrapes have failed for 30 s. The process or its network is down.
              runbook_url: docs/operations.md#when-a-process-fails
      - eval_time: 60s
        alertname: RoostWorkerDisconnected
        exp_alerts:
          - exp_labels: {severity: warning, job: roost-worker, instance: worker-2, decider: coordinator}
            exp_annotations:
              summary: Worker worker-2 is disconnected from its coordinator.
              description: Its report stream has been down for 15 s, so it gets no new requests. It normally reconnects within 2 s.
              runbook_url: docs/operations.md#when-a-process-fails

  - name: rejections and failures over their bounds
    interval: 5s
    input_series:
      - {series: 'roost_decisions_total{instance="coordinator",policy="weighted-score",action="SERVE"}', values: 0+15x60}
      - {series: 'roost_refusals_total{instance="coordinator",reason="NO_CAPACITY"}', values: 0+5x60}
      - {series: 'roost_requests_total{instance="worker-1",model="a",result="ok"}', values: 0+19x60}
      - {series: 'roost_requests_total{instance="worker-1",model="a",result="failed"}', values: 0+1x60}
    alert_rule_test:
      - {eval_time: 1m, alertname: RoostRefusalsHigh}
      - eval_time: 4m
        alertname: RoostRefusalsHigh
        exp_alerts:
          - exp_labels: {severity: warning}
            exp_annotations:
              summary: 25% of Schedule calls are rejected.
              description: See roost_refusals_total by reason. NO_WORKERS and NO_CAPACITY are cluster problems; UNKNOWN_MODEL is a client error.
              runbook_url: docs/operations.md#when-requests-are-rejected-or-fail
      - eval_time: 4m
        alertname: RoostRequestsFailing
        exp_alerts:
          - exp_labels: {severity: critical}
            exp_annotations:
              summary: 5% of generations fail.
              description: The engine failed or lost its model while generating. The workers' logs name the model and the cause.
              runbook_url: docs/operations.md#when-requests-are-rejected-or-fail

  # The alert reads a recorded series, and Prometheus evaluates groups in no fixed order: two evaluations see one sample here.
  - name: a growing queue fires; a long but shrinking one does not
    interval: 10s
    input_series:
      - {series: 'roost_queue_depth{instance="worker-1",priority="0"}', values: 0+1x60}
      - {series: 'roost_queue_depth{instance="worker-2",priority="0"}', values: 100-1x60}
    alert_rule_test:
      - {eval_time: 1m, alertname: RoostQueueGrowing}
      - eval_time: 305s
        alertname: RoostQueueGrowing
        exp_alerts:
          - exp_labels: {severity: warning, instance: worker-1}
            exp_annotations:
              summary: The queue of worker-1 is 30 long and growing.
              description: Requests arrive faster than its slots serve them. Add workers, or slots if the hardware allows.
              runbook_url: docs/operations.md#when-a-request-is-slow

  - name: failed loads, and more hot models than memory
    interval: 5s
    input_series:
      - {series: 'roost_model_loads_total{instance="worker-1",model="a",result="failed"}', values: 0x11 1x12}
      - {series: 'roost_model_loads_total{instance="worker-2",model="new",result="failed"}', values: _x11 1x100}
      - {series: 'roost_cache_lookups_total{instance="worker-1",model="a",result="miss"}', values: 0+10x180}
      - {series: 'roost_evictions_total{instance="worker-1",model="b"}', values: 0+8x180}
    alert_rule_test:
      - {eval_time: 30s, alertname: RoostModelLoadsFailing}
      - eval_time: 90s
        alertname: RoostModelLoadsFailing
        exp_alerts:
          - exp_labels: {severity: warning, instance: worker-1, model: a}
            exp_annotations:
              summary: worker-1 failed to load a.
              description: &failed-load The file is missing, corrupt or larger than declared, or the engine rejected it. The worker's log has the engine's error.
              runbook_url: docs/operations.md#when-requests-are-rejected-or-fail
          - exp_labels: {severity: warning, instance: worker-2, model: new}
            exp_annotations: {summary: worker-2 failed to load new., description: *failed-load, runbook_url: 'docs/operations.md#when-requests-are-rejected-or-fail'}
      - {eval_time: 8m, alertname: RoostModelLoadsFailing}
      - {eval_time: 4m, alertname: RoostCacheThrashing}
      - eval_time: 14m
        alertname: RoostCacheThrashing
        exp_alerts:
          - exp_labels: {severity: warning}
            exp_annotations:
              summary: 80% of lookups evict a model.
              description: More models are hot than memory holds, so most requests wait for a load. Give workers more memory or serve fewer models.
              runbook_url: docs/operations.md#when-a-request-is-slow

  - name: a control plane that is late
    interval: 5s
    input_series:
      - {series: 'roost_event_loop_lag_seconds_bucket{instance="coordinator",service="coordinator",le="0.1"}', values: 0x60}
      - {series: 'roost_event_loop_lag_seconds_bucket{instance="coordinator",service="coordinator",le="1.1"}', values: 0+10x60}
      - {series: 'roost_event_loop_lag_seconds_bucket{instance="coordinator",service="coordinator",le="+Inf"}', values: 0+10x60}
      - {series: 'roost_event_loop_lag_seconds_sum{instance="coordinator",service="coordinator"}', values: 0+5x60}
      - {series: 'roost_decision_seconds_sum{instance="coordinator"}', values: 0+0.1x60}
      - {series: 'roost_decision_seconds_bucket{instance="coordinator",le="0.005"}', values: 0x60}
      - {series: 'roost_decision_seconds_bucket{instance="coordinator",le="0.01"}', values: 0+10x60}
      - {series: 'roost_decision_seconds_bucket{instance="coordinator",le="+Inf"}', values: 0+10x60}
      - {series: 'roost_report_age_seconds{job="roost-coordinator",instance="coordinator"}', values: 4x60}
      - {series: 'roost_reports_total{instance="coordinator",result="invalid"}', values: 0x11 2x60}
      - {series: 'roost_log_write_errors_total{instance="worker-1"}', values: 0x11 1x60}
    alert_rule_test:
      - {eval_time: 1m, alertname: RoostEventLoopLag}
      - eval_time: 4m
        alertname: RoostEventLoopLag
        exp_alerts:
          - exp_labels: {severity: warning, instance: coordinator}
            exp_annotations:
              summary: The event loop of coordinator is late by 1.09s.
              description: The loop is blocked or short of CPU. Reports, heartbeats and tokens are delayed by the same amount.
              runbook_url: docs/operations.md#when-a-process-cannot-keep-up
      - eval_time: 4m
        alertname: RoostDecisionsSlow
        exp_alerts:
          - exp_labels: {severity: warning, instance: coordinator}
            exp_annotations:
              summary: coordinator takes 9.95ms for a decision (p99).
              description: A decision normally takes microseconds. The CPU is saturated, or the cluster is unusually large.
              runbook_url: docs/operations.md#when-a-process-cannot-keep-up
      - eval_time: 30s
        alertname: RoostReportsStale
        exp_alerts:
          - exp_labels: {severity: warning, job: roost-coordinator, instance: coordinator}
            exp_annotations:
              summary: coordinator schedules with reports that are 4s old.
              description: Workers report every second, but a live worker's latest report is more than 3 s old.
              runbook_url: docs/operations.md#when-a-process-cannot-keep-up
      - eval_time: 90s
        alertname: RoostReportsInvalid
        exp_alerts:
          - exp_labels: {severity: warning, instance: coordinator}
            exp_annotations:
              summary: coordinator receives invalid worker reports.
              description: They come from a worker of another version, or another program calling ReportLoad. The coordinator's log names the field.
              runbook_url: docs/operations.md#when-requests-are-rejected-or-fail
      - eval_time: 90s
        alertname: RoostLogsLost
        exp_alerts:
          - exp_labels: {severity: warning, instance: worker-1}
            exp_annotations:
              summary: worker-1 cannot write its log file.
              description: The disk is full or the path is not writable; the log goes to standard error instead.
              runbook_url: docs/operations.md#when-a-process-cannot-keep-up

  # One request a second, one of sixty decisions slow; the event loop late by 0.15 s four times a minute.
  - name: occasional slow decisions and short stalls do not fire
    interval: 5s
    input_series:
      - {series: 'roost_decision_seconds_bucket{instance="coordinator",le="0.005"}', values: 0+4.9x120}
      - {series: 'roost_decision_seconds_bucket{instance="coordinator",le="0.01"}', values: 0+5x120}
      - {series: 'roost_decision_seconds_bucket{instance="coordinator",le="+Inf"}', values: 0+5x120}
      - {series: 'roost_decision_seconds_sum{instance="coordinator"}', values: 0+0.002x120}
      - {series: 'roost_event_loop_lag_seconds_bucket{instance="coordinator",le="0.1"}', values: 0+19.67x120}
      - {series: 'roost_event_loop_lag_seconds_bucket{instance="coordinator",le="0.25"}', values: 0+20x120}
      - {series: 'roost_event_loop_lag_seconds_bucket{instance="coordinator",le="+Inf"}', values: 0+20x120}
      - {series: 'roost_event_loop_lag_seconds_sum{instance="coordinator"}', values: 0+0.05x120}
    promql_expr_test:
      - expr: instance:roost_decision_seconds:p99_rate1m > bool 0.005
        eval_time: 9m
        exp_samples: [{labels: '{instance="coordinator"}', value: 1}]
      - expr: instance:roost_event_loop_lag_seconds:p99_rate1m > bool 0.1
        eval_time: 9m
        exp_samples: [{labels: '{instance="coordinator"}', value: 1}]
    alert_rule_test:
      - {eval_time: 9m, alertname: RoostEventLoopLag}
      - {eval_time: 9m, alertname: RoostDecisionsSlow}
