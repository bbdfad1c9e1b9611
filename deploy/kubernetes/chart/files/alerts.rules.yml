# Roost alerts. critical: requests are failing or about to fail. warning: investigate today.
# Targets are identified by their roost_build_info over the last day, so jobs may have any name.
# `runbook_url` is a section of the manual. `remedy_url` links to its copy in Grafana, whose panel has the number given here.
# Alerts that one cause raises together are reduced to one by the inhibit rules of ../../alertmanager/alertmanager.yml.
groups:
  - name: roost-availability
    rules:
      # The targets that have not answered since Prometheus started, in its first 3 minutes. They may be starting with it.
      - record: instance:roost_starting:info
        expr: |
          group by (instance) (up) and on () time() - process_start_time_seconds{job="prometheus"} < 180
            unless on (instance) max_over_time(timestamp(roost_build_info)[3m:5s]) > scalar(max(process_start_time_seconds{job="prometheus"}))
      - alert: RoostCoordinatorDown
        expr: up == 0 and ignoring (service, version) present_over_time(roost_build_info{service="coordinator"}[1d]) unless on (instance) instance:roost_starting:info
        for: 15s
        labels: {severity: critical}
        annotations:
          summary: Coordinator {{ $labels.instance }} is down.
          description: Scrapes have failed for 15 s. It cannot schedule new requests; running requests continue.
          runbook_url: docs/operate/alerts.md#a-worker-or-a-scheduler-is-down
          remedy_url: '{{ or $externalLabels.grafana_url "http://127.0.0.1:3000" }}/d/roost-remedies?viewPanel=4'
      - alert: RoostGatewayDown
        expr: up == 0 and ignoring (service, version) present_over_time(roost_build_info{service="gateway"}[1d]) unless on (instance) instance:roost_starting:info
        for: 15s
        labels: {severity: critical}
        annotations:
          summary: Gateway {{ $labels.instance }} is down.
          description: Scrapes have failed for 15 s. Its clients get no answer, and no panel counts their errors.
          runbook_url: docs/operate/alerts.md#a-gateway-is-down
          remedy_url: '{{ or $externalLabels.grafana_url "http://127.0.0.1:3000" }}/d/roost-remedies?viewPanel=2'
      - alert: RoostDatabaseFailing
        expr: roost_database_failing == 1
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: Coordinator {{ $labels.instance }} cannot use its database.
          description: Requests are served, but keys, tenants and models cannot be changed, and usage records wait on disk.
          runbook_url: docs/operate/alerts.md#the-database-fails
          remedy_url: '{{ or $externalLabels.grafana_url "http://127.0.0.1:3000" }}/d/roost-remedies?viewPanel=3'
      - alert: RoostNoLiveWorkers
        # Workers need a while to join a scheduler that has just started.
        expr: |
          sum by (instance) (roost_workers{liveness="live"}) == 0
            unless on (instance) (time() - process_start_time_seconds < 120 or instance:roost_starting:info)
        for: 15s
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} has no live workers."
          description: Every Schedule call is rejected with UNAVAILABLE. Check that workers are running and can reach its gRPC port.
          runbook_url: docs/operate/alerts.md#a-worker-or-a-scheduler-is-down
          remedy_url: '{{ or $externalLabels.grafana_url "http://127.0.0.1:3000" }}/d/roost-remedies?viewPanel=4'
      - alert: RoostWorkerDead
        expr: count by (instance, worker) (roost_worker_alive == 0)
        labels: {severity: warning}
        annotations:
          summary: "Worker {{ $labels.worker }} is dead according to {{ $labels.instance }}."
          description: No report came within the dead-after time. `roost state` lists the workers. Dead workers are removed after 1 hour.
          runbook_url: docs/operate/alerts.md#a-worker-or-a-scheduler-is-down
          remedy_url: '{{ or $externalLabels.grafana_url "http://127.0.0.1:3000" }}/d/roost-remedies?viewPanel=4'
      - alert: RoostWorkerUnreachable
        expr: |
          (up == 0 and ignoring (service, version) present_over_time(roost_build_info{service="worker"}[1d]) unless on (instance) instance:roost_starting:info)
            * on (instance) group_left (worker) instance:roost_worker:info
        for: 30s
        labels: {severity: warning}
        annotations:
          summary: Worker {{ $labels.worker }} cannot be scraped.
          description: Scrapes have failed for 30 s. The process or its network is down.
          runbook_url: docs/operate/alerts.md#a-worker-or-a-scheduler-is-down
          remedy_url: '{{ or $externalLabels.grafana_url "http://127.0.0.1:3000" }}/d/roost-remedies?viewPanel=4'
      - alert: RoostWorkerRestarting
        expr: max by (worker) (roost_worker_problem{problem="restarted"}) >= 3
        labels: {severity: warning}
        annotations:
          summary: Worker {{ $labels.worker }} has restarted {{ $value }} times in 10 minutes.
          description: It crashes or is killed, most often for lack of memory. Its models load again each time.
          runbook_url: docs/operate/alerts.md#a-worker-or-a-scheduler-is-down
          remedy_url: '{{ or $externalLabels.grafana_url "http://127.0.0.1:3000" }}/d/roost-remedies?viewPanel=4'
      - alert: RoostWorkerNotCallable
        expr: max by (worker) (roost_worker_problem{problem="unreachable"})
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: No gateway can call the worker {{ $labels.worker }}.
          description: It reports, but gets no requests. `roost state` has the reason and the remedy.
          runbook_url: docs/operate/alerts.md#a-worker-cannot-be-called
          remedy_url: '{{ or $externalLabels.grafana_url "http://127.0.0.1:3000" }}/d/roost-remedies?viewPanel=5'
      # This has the 10 minutes in place of `for`, which would start again whenever the label `repeats` changes.
      - record: instance:roost_full_disk:bytes
        expr: |
          last_over_time(roost_disk_free_bytes[10m])
            and max_over_time(roost_disk_free_bytes[10m]) < 1e9 and present_over_time(roost_disk_free_bytes[5m] offset 10m)
      - alert: RoostDiskFull
        # Of the workers that share a disk, all but the oldest get the label `repeats`, by which Alertmanager leaves them out.
        expr: |
          (
            label_replace(
              instance:roost_full_disk:bytes unless on (instance, disk) bottomk by (disk) (
                1, 0 * instance:roost_full_disk:bytes + on (instance) group_left min by (instance) (min_over_time(process_start_time_seconds[1h]))
              ),
              "repeats", "true", "", ""
            ) or on (instance, disk) instance:roost_full_disk:bytes
          ) * on (instance) group_left (worker) instance:roost_worker:info
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.worker }} has only {{ $value | humanize }}B of free disk space."
          description: Its downloads fail, and it saves no conversations.
          runbook_url: docs/operate/alerts.md#the-disk-is-full
          remedy_url: '{{ or $externalLabels.grafana_url "http://127.0.0.1:3000" }}/d/roost-remedies?viewPanel=6'
      - alert: RoostWorkerDisconnected
        expr: (roost_decider_connected == 0) * on (instance) group_left (worker) instance:roost_worker:info
        for: 15s
        labels: {severity: warning}
        annotations:
          summary: Worker {{ $labels.worker }} is disconnected from its {{ $labels.decider }}.
          description: Its report stream has been down for 15 s, so it gets no new requests. It normally reconnects within 2 s.
          runbook_url: docs/operate/alerts.md#a-worker-or-a-scheduler-is-down
          remedy_url: '{{ or $externalLabels.grafana_url "http://127.0.0.1:3000" }}/d/roost-remedies?viewPanel=4'

  - name: roost-requests
    rules:
      - alert: RoostRequestsFailing
        expr: cluster:roost_errors:ratio_rate1m > 0.01 and 300 * cluster:roost_client_errors:rate5m >= 10
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: >-
            {{ $value | humanizePercentage }} of clients' requests fail
            {{- range query `topk(1, sum by (model) (increase(roost_gateway_model_requests_total{outcome="failed", model!="other"}[5m])) > 0)` -}}
            , most often for {{ .Labels.model }}{{ end }}.
          description: The panels "Failed requests by model" and "by reason" say which and why. Callers' own mistakes do not count.
          runbook_url: docs/operate/alerts.md#requests-fail
          remedy_url: '{{ or $externalLabels.grafana_url "http://127.0.0.1:3000" }}/d/roost-remedies?viewPanel=7'
      - alert: RoostModelFailing
        # Other models' traffic can keep the cluster's error rate low.
        expr: |
          (sum by (model) (increase(roost_gateway_model_requests_total{outcome="failed"}[5m])) >= 5)
            / sum by (model) (increase(roost_gateway_model_requests_total[5m])) > 0.25
            and sum by (model) (increase(roost_gateway_model_requests_total{outcome="failed"}[2m])) > 0
          or
          # With little traffic or long timeouts: it has only failed for a long time.
          (sum by (model) (increase(roost_gateway_model_requests_total{outcome="failed"}[30m])) >= 3)
            / sum by (model) (increase(roost_gateway_model_requests_total{outcome=~"ok|failed"}[30m])) == 1
            and sum by (model) (increase(roost_gateway_model_requests_total{outcome="failed"}[15m])) > 0
            and sum by (model) (increase(roost_gateway_model_requests_total{outcome="failed"}[15m] offset 15m)) > 0
            unless on (model) ALERTS{alertname="RoostModelLoadsFailing", alertstate="firing"}
        for: 4m # longer than one burst of retries stays in the last window
        labels: {severity: warning}
        annotations:
          summary: "{{ $value | humanizePercentage }} of the requests for {{ $labels.model }} fail."
          description: The panel "Failed requests by reason" says why, and "Problems" shows whether the model's loads fail.
          runbook_url: docs/operate/alerts.md#requests-fail
          remedy_url: '{{ or $externalLabels.grafana_url "http://127.0.0.1:3000" }}/d/roost-remedies?viewPanel=7'
      - alert: RoostAttemptsFailing
        # This also covers clients that bypass the gateways, and errors that a retry hides.
        expr: |
          cluster:roost_failed_attempts:rate1m / (cluster:roost_failed_attempts:rate1m + (sum(rate(roost_requests_total{result!="failed"}[1m])) or vector(0))) > 0.05
            and cluster:roost_failed_attempts:rate1m > 5 / 60
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value | humanizePercentage }} of the attempts to run a request fail at a worker or a scheduler."
          description: If "Failed requests" is 0, retries hide them, or their clients bypass the gateways.
          runbook_url: docs/operate/alerts.md#requests-fail
          remedy_url: '{{ or $externalLabels.grafana_url "http://127.0.0.1:3000" }}/d/roost-remedies?viewPanel=7'
      - alert: RoostRefusalsHigh
        # Unlike RoostAttemptsFailing, this counts callers' own mistakes. alertmanager.yml sends only one of the two.
        expr: cluster:roost_refusals:ratio_rate1m > 0.05 and sum(increase(roost_refusals_total[5m])) >= 20
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value | humanizePercentage }} of Schedule calls are rejected."
          description: See roost_refusals_total by reason. NO_WORKERS and NO_CAPACITY are cluster problems; UNKNOWN_MODEL is a client error.
          runbook_url: docs/operate/alerts.md#requests-or-packets-are-rejected
          remedy_url: '{{ or $externalLabels.grafana_url "http://127.0.0.1:3000" }}/d/roost-remedies?viewPanel=8'
      - alert: RoostClientsWaiting
        # The minimum keeps one user's cold start from counting.
        expr: |
          tenant:roost_long_waits:increase5m >= 5
            and tenant:roost_long_waits:increase5m > 0.25 * sum by (tenant) (increase(roost_gateway_tenant_wait_seconds_count[5m]))
        for: 6m
        labels: {severity: warning}
        annotations:
          summary: Over a quarter of the requests of the tenant {{ $labels.tenant }} wait more than 10 s to start.
          description: They wait in a queue or for a load. "Queued requests by tenant" shows who fills the queue.
          runbook_url: docs/operate/alerts.md#requests-wait
          remedy_url: '{{ or $externalLabels.grafana_url "http://127.0.0.1:3000" }}/d/roost-remedies?viewPanel=9'
      - alert: RoostFirstTokenSlow
        expr: |
          cluster:roost_late_first_tokens:increase5m >= 5
            and cluster:roost_late_first_tokens:increase5m > 0.25 * sum(increase(roost_gateway_first_token_seconds_count[5m]))
        for: 6m
        labels: {severity: warning}
        annotations:
          summary: Over a quarter of the requests get their first token after more than 30 s.
          description: The panel "Wait by phase" says whether they wait in a queue, for a load or for their prefill.
          runbook_url: docs/operate/alerts.md#requests-wait
          remedy_url: '{{ or $externalLabels.grafana_url "http://127.0.0.1:3000" }}/d/roost-remedies?viewPanel=9'
      - alert: RoostQueueGrowing
        # Single samples of a busy queue vary too much to compare.
        expr: |
          round(avg_over_time(model:roost_queued_requests:sum[30s])) > 10
            unless avg_over_time(model:roost_queued_requests:sum[1m]) < 0.8 * avg_over_time(model:roost_queued_requests:sum[1m] offset 1m)
        for: 3m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} requests wait for {{ $labels.model }}, and the queue does not shrink."
          description: The panel "Queued requests by place" says what they lack.
          runbook_url: docs/operate/alerts.md#requests-wait
          remedy_url: '{{ or $externalLabels.grafana_url "http://127.0.0.1:3000" }}/d/roost-remedies?viewPanel=9'

  # Error budget burn rates; `cluster:roost_objective:ratio` in recording.rules.yml sets the SLO. At a burn rate of 14.4 the monthly budget
  # lasts 2 days, and at 6 it lasts 5 days. The short window resolves an alert soon after the errors stop.
  # Each needs 20 failed requests in its long window, and waits until RoostRequestsFailing can silence it.
  - name: roost-objective
    rules:
      - alert: RoostErrorBudgetBurning
        expr: |
          cluster:roost_errors:ratio_rate5m > 14.4 * (1 - scalar(cluster:roost_objective:ratio))
            and cluster:roost_errors:ratio_rate1h > 14.4 * (1 - scalar(cluster:roost_objective:ratio))
            and 60 * sum_over_time(cluster:roost_client_errors:rate5m[1h:1m]) >= 20
        for: 3m
        labels: {severity: critical}
        annotations:
          summary: "{{ $value | humanizePercentage }} of requests failed in the last 5 minutes, and the 1-hour error rate is too high."
          description: At this rate the monthly error budget lasts 2 days.
          runbook_url: docs/operate/alerts.md#requests-fail
          remedy_url: '{{ or $externalLabels.grafana_url "http://127.0.0.1:3000" }}/d/roost-remedies?viewPanel=7'
      - alert: RoostErrorBudgetLeaking
        expr: |
          cluster:roost_errors:ratio_rate30m > 6 * (1 - scalar(cluster:roost_objective:ratio))
            and cluster:roost_errors:ratio_rate6h > 6 * (1 - scalar(cluster:roost_objective:ratio))
            and 60 * sum_over_time(cluster:roost_client_errors:rate5m[6h:1m]) >= 20
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value | humanizePercentage }} of requests failed in the last 30 minutes, and the 6-hour error rate is too high."
          description: At this rate the monthly error budget lasts 5 days.
          runbook_url: docs/operate/alerts.md#requests-fail
          remedy_url: '{{ or $externalLabels.grafana_url "http://127.0.0.1:3000" }}/d/roost-remedies?viewPanel=7'

  - name: roost-models
    rules:
      - alert: RoostGpuLost
        # A scheduler speaks for a worker that is not scraped.
        expr: |
          (roost_gpu_lost == 1) * on (instance) group_left (worker) instance:roost_worker:info
            or label_replace(max by (worker) (roost_worker_problem{problem="gpu_lost"}) unless on (worker) roost_worker_info, "problem", "see `roost state`", "", "")
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.worker }} has lost a GPU: {{ $labels.problem }}"
          description: Its models now load on other GPUs or on the CPU, or fail. `roost doctor` has the remedy.
          runbook_url: docs/operate/alerts.md#a-lost-gpu
          remedy_url: '{{ or $externalLabels.grafana_url "http://127.0.0.1:3000" }}/d/roost-remedies?viewPanel=10'
      - alert: RoostRolloutStopped
        expr: (roost_rollout_stopped == 1) * on (instance) group_left (worker) instance:roost_worker:info
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.model }} worked, and now fails on {{ $labels.worker }}"
          description: Its other replicas keep serving. `roost models history` has the error; correct or undo the change.
          runbook_url: docs/operate/alerts.md#a-rollout-has-stopped
          remedy_url: '{{ or $externalLabels.grafana_url "http://127.0.0.1:3000" }}/d/roost-remedies?viewPanel=11'
      - alert: RoostModelLoadsFailing
        # One burst of failures cannot outlast `for`, and a load that works ends the alert. The second part is for slow failures.
        expr: |
          (
            (
              sum by (instance, model) (increase(roost_model_loads_total{result="failed"}[5m])) > 0
                  unless sum by (instance, model) (increase(roost_model_loads_total{result="ok"}[5m])) > 0
                or sum by (instance, model) (increase(roost_model_loads_total{result="failed"}[45m])) > 0
                  and sum by (instance, model) (increase(roost_model_loads_total{result="failed"}[45m] offset 45m)) > 0
                  unless sum by (instance, model) (increase(roost_model_loads_total{result="ok"}[45m])) > 0
            ) unless on (instance, model) roost_model_state == 3
          ) * on (instance) group_left (worker) instance:roost_worker:info
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.worker }} failed to load {{ $labels.model }}."
          description: The file is missing, corrupt or larger than declared, or the engine rejected it. `roost models show` has the cause.
          runbook_url: docs/operate/alerts.md#requests-fail
          remedy_url: '{{ or $externalLabels.grafana_url "http://127.0.0.1:3000" }}/d/roost-remedies?viewPanel=7'
      - alert: RoostLoadOverdue
        expr: max by (worker, model) (roost_worker_problem{problem="load_overdue"})
        for: 10m # a first start may compile for minutes
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.model }} takes far longer than usual to load on {{ $labels.worker }}."
          description: Its server hangs, or waits for memory that an endless request holds. `roost logs` has the server's output.
          runbook_url: docs/operate/alerts.md#a-load-is-overdue
          remedy_url: '{{ or $externalLabels.grafana_url "http://127.0.0.1:3000" }}/d/roost-remedies?viewPanel=12'
      - alert: RoostCacheThrashing
        # One long load is no thrashing, and neither are loads into free memory.
        expr: |
          (
            instance:roost_loading:ratio_rate1m > 0.5 or avg_over_time(instance:roost_loading:ratio_rate1m[10m]) > 0.3
          ) * on (instance) group_left (worker) instance:roost_worker:info
            and on (instance) sum by (instance) (increase(roost_model_loads_total{result="ok"}[10m])) >= 4
            and on (instance) sum by (instance) (increase(roost_evictions_total[10m])) >= 3
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.worker }} spends {{ $value | humanizePercentage }} of its time loading models."
          description: More models are in use than its memory holds, so they evict each other.
          runbook_url: docs/operate/alerts.md#workers-keep-loading-models
          remedy_url: '{{ or $externalLabels.grafana_url "http://127.0.0.1:3000" }}/d/roost-remedies?viewPanel=13'
      - alert: RoostPromptReuseCollapsed
        expr: |
          model:roost_prompt_reuse:ratio < 0.5 * quantile_over_time(0.75, model:roost_prompt_reuse:ratio[1d])
            and quantile_over_time(0.75, model:roost_prompt_reuse:ratio[1d]) > 0.6
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: The prompt cache hit rate of {{ $labels.model }} has fallen to {{ $value | humanizePercentage }}.
          description: Its prompts are computed again, which slows every turn. "Prompt cache misses by reason" says why.
          runbook_url: docs/operate/alerts.md#prompts-are-computed-again
          remedy_url: '{{ or $externalLabels.grafana_url "http://127.0.0.1:3000" }}/d/roost-remedies?viewPanel=14'
      - alert: RoostWorkerSlow
        # Only workers with the same hardware are compared. One that generates more than the others is slow because it is busy.
        expr: |
          instance_model:roost_time_per_output_token_seconds:mean{hardware!=""}
            / on (model, hardware) group_left min by (model, hardware) (instance_model:roost_time_per_output_token_seconds:mean > 0) > 1.3
            and instance_model:roost_tokens_generated:rate5m
              <= on (model, hardware) group_left 1.1 * avg by (model, hardware) (instance_model:roost_tokens_generated:rate5m)
        for: 20m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.worker }} takes {{ $value | printf \"%.1f\" }} times as long for a token of {{ $labels.model }} as its fastest peer."
          description: It has the same hardware and no more work, so it is throttled, shares its machine, or has a part of the model in RAM.
          runbook_url: docs/operate/alerts.md#one-worker-is-slow
          remedy_url: '{{ or $externalLabels.grafana_url "http://127.0.0.1:3000" }}/d/roost-remedies?viewPanel=15'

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
          runbook_url: docs/operate/alerts.md#a-process-cannot-keep-up
          remedy_url: '{{ or $externalLabels.grafana_url "http://127.0.0.1:3000" }}/d/roost-remedies?viewPanel=16'
      - alert: RoostDecisionsSlow
        expr: instance:roost_decision_seconds:p99_rate1m > 0.005 and instance:roost_decision_seconds:rate1m > 0.01
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} takes {{ $value | humanizeDuration }} for a decision (p99)."
          description: A decision normally takes microseconds. The CPU is saturated, or the cluster is unusually large.
          runbook_url: docs/operate/alerts.md#a-process-cannot-keep-up
          remedy_url: '{{ or $externalLabels.grafana_url "http://127.0.0.1:3000" }}/d/roost-remedies?viewPanel=16'
      - alert: RoostReportsStale
        expr: roost_report_age_seconds > 3
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} schedules with reports that are {{ $value | humanizeDuration }} old."
          description: Workers report every second, but a live worker's latest report is more than 3 s old.
          runbook_url: docs/operate/alerts.md#a-process-cannot-keep-up
          remedy_url: '{{ or $externalLabels.grafana_url "http://127.0.0.1:3000" }}/d/roost-remedies?viewPanel=16'
      - alert: RoostReportsInvalid
        expr: sum by (instance) (increase(roost_reports_total{result="invalid"}[5m])) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} receives invalid worker reports."
          description: They come from a worker of another version, or another program calling ReportLoad. The coordinator's log names the field.
          runbook_url: docs/operate/alerts.md#requests-or-packets-are-rejected
          remedy_url: '{{ or $externalLabels.grafana_url "http://127.0.0.1:3000" }}/d/roost-remedies?viewPanel=8'
      - alert: RoostConfigFileBroken
        expr: max by (instance, file) (roost_config_file_broken) > 0
        for: 30s
        labels: {severity: warning}
        annotations:
          summary: The {{ $labels.file }} file of {{ $labels.instance }} is missing or has an error.
          description: Only valid lines of a tokens file count; a models or tenants file keeps its last valid content. The log names the error.
          runbook_url: docs/operate/alerts.md#requests-or-packets-are-rejected
          remedy_url: '{{ or $externalLabels.grafana_url "http://127.0.0.1:3000" }}/d/roost-remedies?viewPanel=8'
      - alert: RoostLogsLost
        expr: sum by (instance) (increase(roost_log_write_errors_total[5m])) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} cannot write its log file."
          description: The disk is full or the path is not writable; the log goes to standard error instead.
          runbook_url: docs/operate/alerts.md#a-process-cannot-keep-up
          remedy_url: '{{ or $externalLabels.grafana_url "http://127.0.0.1:3000" }}/d/roost-remedies?viewPanel=16'
