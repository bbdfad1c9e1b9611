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
      - {eval_time: 9m, alertname: RoostRequestsFailing}
      - {eval_time: 9m, alertname: RoostErrorBudgetBurning}
      - {eval_time: 9m, alertname: RoostErrorBudgetLeaking}
      - {eval_time: 9m, alertname: RoostQueueGrowing}
      - {eval_time: 9m, alertname: RoostModelLoadsFailing}
      - {eval_time: 9m, alertname: RoostGpuLost}
      - {eval_time: 9m, alertname: RoostRolloutStopped}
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
              runbook_url: docs/operate/alerts.md#requests-or-packets-are-rejected
              remedy_url: http://127.0.0.1:3000/d/roost-remedies?viewPanel=8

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
              runbook_url: docs/operate/alerts.md#a-worker-or-a-scheduler-is-down
              remedy_url: http://127.0.0.1:3000/d/roost-remedies?viewPanel=4

  - name: one dead worker of three, then none alive
    interval: 5s
    input_series:
      - {series: 'roost_workers{instance="coordinator",liveness="live"}', values: 3x11 2x12 0x24}
      - {series: 'roost_workers{instance="coordinator",liveness="dead"}', values: 0x11 1x12 3x24}
    alert_rule_test:
      - {eval_time: 110s, alertname: RoostNoLiveWorkers}
      - eval_time: 150s
        alertname: RoostNoLiveWorkers
        exp_alerts:
          - exp_labels: {severity: critical, instance: coordinator}
            exp_annotations:
              summary: coordinator has no live workers.
              description: Every Schedule call is rejected with UNAVAILABLE. Check that workers are running and can reach its gRPC port.
              runbook_url: docs/operate/alerts.md#a-worker-or-a-scheduler-is-down
              remedy_url: http://127.0.0.1:3000/d/roost-remedies?viewPanel=4

  - name: a dead worker is named
    interval: 5s
    input_series:
      - {series: 'roost_workers{instance="coordinator",liveness="dead"}', values: 1x12}
      - {series: 'roost_worker_alive{instance="coordinator",worker="gpu-2"}', values: 0x12}
      - {series: 'roost_worker_alive{instance="coordinator",worker="gpu-1"}', values: 1x12}
    alert_rule_test:
      - eval_time: 30s
        alertname: RoostWorkerDead
        exp_alerts:
          - exp_labels: {severity: warning, instance: coordinator, worker: gpu-2}
            exp_annotations:
              summary: Worker gpu-2 is dead according to coordinator.
              description: No report came within the dead-after time. `roost state` lists the workers. Dead workers are removed after 1 hour.
              runbook_url: docs/operate/alerts.md#a-worker-or-a-scheduler-is-down
              remedy_url: http://127.0.0.1:3000/d/roost-remedies?viewPanel=4

  - name: a worker that is gone, and one that lost its coordinator
    interval: 5s
    input_series:
      - {series: 'up{job="roost-worker",instance="worker-1"}', values: 1 0x20}
      - {series: 'roost_build_info{job="roost-worker",instance="worker-1",service="worker",version="1"}', values: 1 stale}
      - {series: 'roost_worker_info{instance="10.0.0.2",worker="worker-2",hardware="L4"}', values: 1x400}
      - {series: 'roost_decider_connected{job="roost-worker",instance="10.0.0.2",decider="coordinator"}', values: 0x20}
    alert_rule_test:
      - eval_time: 60s
        alertname: RoostWorkerUnreachable
        exp_alerts:
          - exp_labels: {severity: warning, job: roost-worker, instance: worker-1, worker: worker-1}
            exp_annotations:
              summary: Worker worker-1 cannot be scraped.
              description: Scrapes have failed for 30 s. The process or its network is down.
              runbook_url: docs/operate/alerts.md#a-worker-or-a-scheduler-is-down
              remedy_url: http://127.0.0.1:3000/d/roost-remedies?viewPanel=4
      - eval_time: 60s
        alertname: RoostWorkerDisconnected
        exp_alerts:
          - exp_labels: {severity: warning, job: roost-worker, instance: 10.0.0.2, worker: worker-2, decider: coordinator}
            exp_annotations:
              summary: Worker worker-2 is disconnected from its coordinator.
              description: Its report stream has been down for 15 s, so it gets no new requests. It normally reconnects within 2 s.
              runbook_url: docs/operate/alerts.md#a-worker-or-a-scheduler-is-down
              remedy_url: http://127.0.0.1:3000/d/roost-remedies?viewPanel=4

  - name: a gateway that is down, and a database that fails
    interval: 5s
    input_series:
      - {series: 'up{job="roost-gateway",instance="gateway"}', values: 1x11 0x20}
      - {series: 'roost_build_info{job="roost-gateway",instance="gateway",service="gateway",version="1"}', values: 1x11 stale}
      - {series: 'roost_database_failing{instance="coordinator"}', values: 1x30}
    alert_rule_test:
      - {eval_time: 50s, alertname: RoostGatewayDown}
      - eval_time: 90s
        alertname: RoostGatewayDown
        exp_alerts:
          - exp_labels: {severity: critical, job: roost-gateway, instance: gateway}
            exp_annotations:
              summary: Gateway gateway is down.
              description: Scrapes have failed for 15 s. Its clients get no answer, and no panel counts their errors.
              runbook_url: docs/operate/alerts.md#a-gateway-is-down
              remedy_url: http://127.0.0.1:3000/d/roost-remedies?viewPanel=2
      - eval_time: 90s
        alertname: RoostDatabaseFailing
        exp_alerts:
          - exp_labels: {severity: warning, instance: coordinator}
            exp_annotations:
              summary: Coordinator coordinator cannot use its database.
              description: Requests are served, but keys, tenants and models cannot be changed, and usage records wait on disk.
              runbook_url: docs/operate/alerts.md#the-database-fails
              remedy_url: http://127.0.0.1:3000/d/roost-remedies?viewPanel=3

  - name: clients' errors count, but neither their own mistakes nor the attempts behind them
    interval: 5s
    input_series:
      - {series: 'roost_gateway_requests_total{instance="gateway",protocol="openai",result="ok"}', values: 0+12x60}
      - {series: 'roost_gateway_requests_total{instance="gateway",protocol="openai",result="model_load_failed"}', values: 0+1x60}
      - {series: 'roost_gateway_requests_total{instance="gateway",protocol="openai",result="unknown_model"}', values: 0+7x60}
      - {series: 'roost_gateway_model_requests_total{instance="gateway",model="a",outcome="failed"}', values: 0+1x60}
      - {series: 'roost_requests_total{instance="worker-1",model="a",result="failed"}', values: 0+7x60}
    promql_expr_test:
      - expr: cluster:roost_errors:ratio_rate1m
        eval_time: 4m
        exp_samples: [{labels: "cluster:roost_errors:ratio_rate1m", value: 0.05}]
      - expr: cluster:roost_client_errors:rate5m
        eval_time: 5m
        exp_samples: [{labels: "cluster:roost_client_errors:rate5m", value: 0.2}]
      - expr: cluster:roost_client_requests:rate5m
        eval_time: 5m
        exp_samples: [{labels: "cluster:roost_client_requests:rate5m", value: 4}]
    alert_rule_test:
      - {eval_time: 1m, alertname: RoostRequestsFailing}
      - eval_time: 4m
        alertname: RoostRequestsFailing
        exp_alerts:
          - exp_labels: {severity: critical}
            exp_annotations:
              summary: 5% of clients' requests fail, most often for a.
              description: The panels "Failed requests by model" and "by reason" say which and why. Callers' own mistakes do not count.
              runbook_url: docs/operate/alerts.md#requests-fail
              remedy_url: http://127.0.0.1:3000/d/roost-remedies?viewPanel=7

  - name: clients that bypass an idle gateway fail
    interval: 5s
    input_series:
      - {series: 'roost_gateway_requests_total{instance="gateway",protocol="openai",result="ok"}', values: 0x100}
      - {series: 'roost_requests_total{instance="worker-1",model="a",result="ok"}', values: 0+5x100}
      - {series: 'roost_requests_total{instance="worker-1",model="a",result="failed"}', values: 0+2x100}
      - {series: 'roost_refusals_total{instance="coordinator",reason="NO_CAPACITY"}', values: 0+3x100}
    promql_expr_test:
      - expr: cluster:roost_failed_attempts:rate1m
        eval_time: 7m
        exp_samples: [{labels: "cluster:roost_failed_attempts:rate1m", value: 1}]
    alert_rule_test:
      - eval_time: 7m
        alertname: RoostAttemptsFailing
        exp_alerts:
          - exp_labels: {severity: warning}
            exp_annotations:
              summary: 50% of the attempts to run a request fail at a worker or a scheduler.
              description: If "Failed requests" is 0, retries hide them, or their clients bypass the gateways.
              runbook_url: docs/operate/alerts.md#requests-fail
              remedy_url: http://127.0.0.1:3000/d/roost-remedies?viewPanel=7

  - name: rejections fire before the failed attempts that they silence
    interval: 5s
    input_series:
      - {series: 'roost_decisions_total{instance="coordinator",policy="weighted-score",action="SERVE"}', values: 0+15x60}
      - {series: 'roost_refusals_total{instance="coordinator",reason="NO_CAPACITY"}', values: 0+5x60}
    alert_rule_test:
      - {eval_time: 1m, alertname: RoostRefusalsHigh}
      - {eval_time: 4m, alertname: RoostAttemptsFailing}
      - eval_time: 4m
        alertname: RoostRefusalsHigh
        exp_alerts:
          - exp_labels: {severity: warning}
            exp_annotations:
              summary: 25% of Schedule calls are rejected.
              description: See roost_refusals_total by reason. NO_WORKERS and NO_CAPACITY are cluster problems; UNKNOWN_MODEL is a client error.
              runbook_url: docs/operate/alerts.md#requests-or-packets-are-rejected
              remedy_url: http://127.0.0.1:3000/d/roost-remedies?viewPanel=8

  - name: a tenant whose requests wait long fires, and one with a single cold start does not
    interval: 5s
    input_series:
      - {series: 'roost_gateway_tenant_wait_seconds_count{instance="gateway",tenant="flood"}', values: 0+2x200}
      - {series: 'roost_gateway_tenant_wait_seconds_bucket{instance="gateway",tenant="flood",le="10.0"}', values: 0+1x200}
      - {series: 'roost_gateway_tenant_wait_seconds_count{instance="gateway",tenant="lone"}', values: 0x100 1x100}
      - {series: 'roost_gateway_tenant_wait_seconds_bucket{instance="gateway",tenant="lone",le="10.0"}', values: 0x200}
      - {series: 'roost_gateway_first_token_seconds_count{instance="gateway",protocol="openai"}', values: 0+2x200}
      - {series: 'roost_gateway_first_token_seconds_bucket{instance="gateway",protocol="openai",le="30.0"}', values: 0+1x200}
    promql_expr_test:
      - expr: tenant:roost_long_waits:increase5m
        eval_time: 7m
        exp_samples: [{labels: 'tenant:roost_long_waits:increase5m{tenant="flood"}', value: 60}, {labels: 'tenant:roost_long_waits:increase5m{tenant="lone"}', value: 0}]
      - expr: cluster:roost_late_first_tokens:increase5m
        eval_time: 7m
        exp_samples: [{labels: "cluster:roost_late_first_tokens:increase5m", value: 60}]
    alert_rule_test:
      - {eval_time: 5m, alertname: RoostClientsWaiting}
      - eval_time: 12m
        alertname: RoostClientsWaiting
        exp_alerts:
          - exp_labels: {severity: warning, tenant: flood}
            exp_annotations:
              summary: Over a quarter of the requests of the tenant flood wait more than 10 s to start.
              description: They wait in a queue or for a load. "Queued requests by tenant" shows who fills the queue.
              runbook_url: docs/operate/alerts.md#requests-wait
              remedy_url: http://127.0.0.1:3000/d/roost-remedies?viewPanel=9
      - eval_time: 12m
        alertname: RoostFirstTokenSlow
        exp_alerts:
          - exp_labels: {severity: warning}
            exp_annotations:
              summary: Over a quarter of the requests get their first token after more than 30 s.
              description: The panel "Wait by phase" says whether they wait in a queue, for a load or for their prefill.
              runbook_url: docs/operate/alerts.md#requests-wait
              remedy_url: http://127.0.0.1:3000/d/roost-remedies?viewPanel=9

  - name: a queue that stays long fires; one that shrinks does not
    interval: 5s
    input_series:
      - {series: 'roost_queued_requests{instance="coordinator",model="a",tenant="others",place="scheduler"}', values: 25x80}
      - {series: 'roost_queued_requests{instance="worker-1",model="a",tenant="others",place="slot"}', values: 3x80}
      - {series: 'roost_queued_requests{instance="coordinator",model="b",tenant="others",place="scheduler"}', values: 100-2x45 10x35}
    promql_expr_test:
      - expr: model:roost_queued_requests:sum
        eval_time: 6m
        exp_samples: [{labels: 'model:roost_queued_requests:sum{model="a"}', value: 28}, {labels: 'model:roost_queued_requests:sum{model="b"}', value: 10}]
    alert_rule_test:
      - {eval_time: 1m, alertname: RoostQueueGrowing}
      - eval_time: 200s
        alertname: RoostQueueGrowing
        exp_alerts:
          - exp_labels: {severity: warning, model: a}
            exp_annotations:
              summary: 28 requests wait for a, and the queue does not shrink.
              description: The panel "Queued requests by place" says what they lack.
              runbook_url: docs/operate/alerts.md#requests-wait
              remedy_url: http://127.0.0.1:3000/d/roost-remedies?viewPanel=9

  - name: dips of single samples do not hide a long queue
    interval: 5s
    input_series:
      - series: 'roost_queued_requests{instance="coordinator",model="a",tenant="others",place="scheduler"}'
        values: 36x14 9 36x14 9 36x14 9 36x20
    alert_rule_test:
      - eval_time: 320s
        alertname: RoostQueueGrowing
        exp_alerts:
          - exp_labels: {severity: warning, model: a}
            exp_annotations:
              summary: 36 requests wait for a, and the queue does not shrink.
              description: The panel "Queued requests by place" says what they lack.
              runbook_url: docs/operate/alerts.md#requests-wait
              remedy_url: http://127.0.0.1:3000/d/roost-remedies?viewPanel=9

  - name: a rarely used model that always fails fires beside a busy one that rarely does
    interval: 5s
    input_series:
      - {series: 'roost_gateway_model_requests_total{instance="gateway",model="busy",outcome="ok"}', values: 0+500x100}
      - {series: 'roost_gateway_model_requests_total{instance="gateway",model="busy",outcome="failed"}', values: 0+1x100}
      - {series: 'roost_gateway_model_requests_total{instance="gateway",model="rare",outcome="failed"}', values: 0+1x100}
    alert_rule_test:
      - eval_time: 5m
        alertname: RoostModelFailing
        exp_alerts:
          - exp_labels: {severity: warning, model: rare}
            exp_annotations:
              summary: 100% of the requests for rare fail.
              description: The panel "Failed requests by reason" says why, and "Problems" shows whether the model's loads fail.
              runbook_url: docs/operate/alerts.md#requests-fail
              remedy_url: http://127.0.0.1:3000/d/roost-remedies?viewPanel=7

  - name: a lost GPU fires with the driver's message, until it is back
    interval: 5s
    input_series:
      - {series: 'roost_worker_info{instance="10.0.0.1",worker="worker-1",hardware="L4"}', values: 1x60}
      - {series: 'roost_gpu_lost{instance="10.0.0.1",problem=""}', values: 0x11 stale _x23 0x24}
      - {series: 'roost_gpu_lost{instance="10.0.0.1",problem="gpu0: NVML: GPU is lost"}', values: _x12 1x23 stale}
    alert_rule_test:
      - {eval_time: 30s, alertname: RoostGpuLost}
      - eval_time: 2m
        alertname: RoostGpuLost
        exp_alerts:
          - exp_labels: {severity: warning, instance: 10.0.0.1, worker: worker-1, problem: "gpu0: NVML: GPU is lost"}
            exp_annotations:
              summary: "worker-1 has lost a GPU: gpu0: NVML: GPU is lost"
              description: Its models now load on other GPUs or on the CPU, or fail. `roost doctor` has the remedy.
              runbook_url: docs/operate/alerts.md#a-lost-gpu
              remedy_url: http://127.0.0.1:3000/d/roost-remedies?viewPanel=10
      - {eval_time: 4m30s, alertname: RoostGpuLost}

  - name: a stopped rollout names its model and its worker
    interval: 5s
    input_series:
      - {series: 'roost_worker_info{instance="10.0.0.1",worker="worker-1",hardware="L4"}', values: 1x60}
      - {series: 'roost_rollout_stopped{instance="10.0.0.1",model="chat"}', values: _x12 1x23 stale}
    alert_rule_test:
      - eval_time: 2m
        alertname: RoostRolloutStopped
        exp_alerts:
          - exp_labels: {severity: warning, instance: 10.0.0.1, worker: worker-1, model: chat}
            exp_annotations:
              summary: chat worked, and now fails on worker-1
              description: Its other replicas keep serving. `roost models history` has the error; correct or undo the change.
              runbook_url: docs/operate/alerts.md#a-rollout-has-stopped
              remedy_url: http://127.0.0.1:3000/d/roost-remedies?viewPanel=11
      - {eval_time: 4m30s, alertname: RoostRolloutStopped}

  - name: loads that keep failing name the model and the worker, until one works
    interval: 5s
    input_series:
      - {series: 'roost_worker_info{instance="10.0.0.1",worker="worker-1",hardware="L4"}', values: 1x400}
      - {series: 'roost_model_loads_total{instance="10.0.0.1",model="new",result="failed"}', values: 0x11 1x50 2x50 3x50 4x50}
      - {series: 'roost_model_state{instance="10.0.0.1",model="new"}', values: _x170 3x50}
    promql_expr_test:
      - expr: instance:roost_worker:info
        eval_time: 1m
        exp_samples: [{labels: 'instance:roost_worker:info{instance="10.0.0.1",worker="worker-1",hardware="L4"}', value: 1}]
    alert_rule_test:
      - {eval_time: 30s, alertname: RoostModelLoadsFailing}
      - eval_time: 12m
        alertname: RoostModelLoadsFailing
        exp_alerts:
          - exp_labels: {severity: warning, instance: 10.0.0.1, worker: worker-1, model: new}
            exp_annotations:
              summary: worker-1 failed to load new.
              description: The file is missing, corrupt or larger than declared, or the engine rejected it. `roost models show` has the cause.
              runbook_url: docs/operate/alerts.md#requests-fail
              remedy_url: http://127.0.0.1:3000/d/roost-remedies?viewPanel=7
      - {eval_time: 15m, alertname: RoostModelLoadsFailing}

  - name: a model that was repaired is not pending again once it is unloaded
    interval: 5s
    input_series:
      - {series: 'roost_worker_info{instance="10.0.0.1",worker="worker-1",hardware="L4"}', values: 1x60}
      - {series: 'roost_model_loads_total{instance="10.0.0.1",model="new",result="failed"}', values: 0x5 1x55}
      - {series: 'roost_model_loads_total{instance="10.0.0.1",model="new",result="ok"}', values: 0x10 1x50}
    promql_expr_test:
      - {expr: ALERTS, eval_time: 3m, exp_samples: []}

  - name: a worker that keeps loading fires; one with a single long load does not
    interval: 5s
    input_series:
      - {series: 'roost_worker_info{instance="10.0.0.1",worker="worker-1",hardware="L4"}', values: 1x400}
      - {series: 'roost_worker_info{instance="10.0.0.2",worker="worker-2",hardware="L4"}', values: 1x400}
      - {series: 'roost_loading_seconds_total{instance="10.0.0.1"}', values: 0+4x180}
      - {series: 'roost_model_loads_total{instance="10.0.0.1",model="a",result="ok"}', values: 0+1x180}
      - {series: 'roost_evictions_total{instance="10.0.0.1",model="b"}', values: 0+1x180}
      - {series: 'roost_loading_seconds_total{instance="10.0.0.2"}', values: 0+5x180}
      - {series: 'roost_model_loads_total{instance="10.0.0.2",model="a",result="ok"}', values: 0x180}
      - {series: 'roost_evictions_total{instance="10.0.0.2",model="b"}', values: 0 3x180}
    promql_expr_test:
      - expr: instance:roost_loading:ratio_rate1m
        eval_time: 8m
        exp_samples: [{labels: 'instance:roost_loading:ratio_rate1m{instance="10.0.0.1"}', value: 0.8}, {labels: 'instance:roost_loading:ratio_rate1m{instance="10.0.0.2"}', value: 1}]
    alert_rule_test:
      - {eval_time: 4m, alertname: RoostCacheThrashing}
      - eval_time: 8m
        alertname: RoostCacheThrashing
        exp_alerts:
          - exp_labels: {severity: warning, instance: 10.0.0.1, worker: worker-1}
            exp_annotations:
              summary: worker-1 spends 80% of its time loading models.
              description: More models are in use than its memory holds, so they evict each other.
              runbook_url: docs/operate/alerts.md#workers-keep-loading-models
              remedy_url: http://127.0.0.1:3000/d/roost-remedies?viewPanel=13

  - name: prompt reuse that collapses fires; a model that never had any does not
    interval: 5s
    input_series:
      - {series: 'roost_prefill_tokens_total{instance="worker-1",model="a",result="reused"}', values: 0+900x120 108000x200}
      - {series: 'roost_prefill_tokens_total{instance="worker-1",model="a",result="recomputed"}', values: 0+100x120 13000+1000x200}
      - {series: 'roost_prompt_tokens_count{instance="worker-1",model="a"}', values: 0+1x320}
      - {series: 'roost_prefill_tokens_total{instance="worker-1",model="b",result="reused"}', values: 0x320}
      - {series: 'roost_prefill_tokens_total{instance="worker-1",model="b",result="recomputed"}', values: 0+1000x320}
      - {series: 'roost_prompt_tokens_count{instance="worker-1",model="b"}', values: 0+1x320}
    promql_expr_test:
      - expr: model:roost_prompt_reuse:ratio
        eval_time: 5m
        exp_samples: [{labels: 'model:roost_prompt_reuse:ratio{model="a"}', value: 0.9}, {labels: 'model:roost_prompt_reuse:ratio{model="b"}', value: 0}]
    alert_rule_test:
      - {eval_time: 15m, alertname: RoostPromptReuseCollapsed}
      - eval_time: 22m
        alertname: RoostPromptReuseCollapsed
        exp_alerts:
          - exp_labels: {severity: warning, model: a}
            exp_annotations:
              summary: The prompt cache hit rate of a has fallen to 0%.
              description: Its prompts are computed again, which slows every turn. "Prompt cache misses by reason" says why.
              runbook_url: docs/operate/alerts.md#prompts-are-computed-again
              remedy_url: http://127.0.0.1:3000/d/roost-remedies?viewPanel=14

  - name: a throttled worker fires; one that is busier, or has other hardware, does not
    interval: 5s
    input_series:
      - {series: 'roost_worker_info{instance="10.0.0.1",worker="worker-1",hardware="L4"}', values: 1x400}
      - {series: 'roost_worker_info{instance="10.0.0.2",worker="worker-2",hardware="L4"}', values: 1x400}
      - {series: 'roost_worker_info{instance="10.0.0.3",worker="worker-3",hardware="L4"}', values: 1x400}
      - {series: 'roost_worker_info{instance="10.0.0.4",worker="worker-4",hardware="CPU"}', values: 1x400}
      - {series: 'roost_time_per_output_token_seconds_sum{instance="10.0.0.1",model="a"}', values: 0+0.25x300}
      - {series: 'roost_time_per_output_token_seconds_count{instance="10.0.0.1",model="a"}', values: 0+1x300}
      - {series: 'roost_tokens_generated_total{instance="10.0.0.1",model="a"}', values: 0+100x300}
      - {series: 'roost_time_per_output_token_seconds_sum{instance="10.0.0.2",model="a"}', values: 0+0.375x300}
      - {series: 'roost_time_per_output_token_seconds_count{instance="10.0.0.2",model="a"}', values: 0+1x300}
      - {series: 'roost_tokens_generated_total{instance="10.0.0.2",model="a"}', values: 0+80x300}
      - {series: 'roost_time_per_output_token_seconds_sum{instance="10.0.0.3",model="a"}', values: 0+0.5x300}
      - {series: 'roost_time_per_output_token_seconds_count{instance="10.0.0.3",model="a"}', values: 0+1x300}
      - {series: 'roost_tokens_generated_total{instance="10.0.0.3",model="a"}', values: 0+50x300}
      - {series: 'roost_tokens_generated_total{instance="10.0.0.3",model="b"}', values: 0+250x300}
      - {series: 'roost_time_per_output_token_seconds_sum{instance="10.0.0.4",model="a"}', values: 0+2x300}
      - {series: 'roost_time_per_output_token_seconds_count{instance="10.0.0.4",model="a"}', values: 0+1x300}
      - {series: 'roost_tokens_generated_total{instance="10.0.0.4",model="a"}', values: 0+10x300}
    alert_rule_test:
      - {eval_time: 10m, alertname: RoostWorkerSlow}
      - eval_time: 22m
        alertname: RoostWorkerSlow
        exp_alerts:
          - exp_labels: {severity: warning, instance: 10.0.0.2, worker: worker-2, hardware: L4, model: a}
            exp_annotations:
              summary: worker-2 takes 1.5 times as long for a token of a as its fastest peer.
              description: It has the same hardware and no more work, so it is throttled, shares its machine, or has a part of the model in RAM.
              runbook_url: docs/operate/alerts.md#one-worker-is-slow
              remedy_url: http://127.0.0.1:3000/d/roost-remedies?viewPanel=15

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
              runbook_url: docs/operate/alerts.md#a-process-cannot-keep-up
              remedy_url: http://127.0.0.1:3000/d/roost-remedies?viewPanel=16
      - eval_time: 4m
        alertname: RoostDecisionsSlow
        exp_alerts:
          - exp_labels: {severity: warning, instance: coordinator}
            exp_annotations:
              summary: coordinator takes 9.95ms for a decision (p99).
              description: A decision normally takes microseconds. The CPU is saturated, or the cluster is unusually large.
              runbook_url: docs/operate/alerts.md#a-process-cannot-keep-up
              remedy_url: http://127.0.0.1:3000/d/roost-remedies?viewPanel=16
      - eval_time: 90s
        alertname: RoostReportsStale
        exp_alerts:
          - exp_labels: {severity: warning, job: roost-coordinator, instance: coordinator}
            exp_annotations:
              summary: coordinator schedules with reports that are 4s old.
              description: Workers report every second, but a live worker's latest report is more than 3 s old.
              runbook_url: docs/operate/alerts.md#a-process-cannot-keep-up
              remedy_url: http://127.0.0.1:3000/d/roost-remedies?viewPanel=16
      - eval_time: 90s
        alertname: RoostReportsInvalid
        exp_alerts:
          - exp_labels: {severity: warning, instance: coordinator}
            exp_annotations:
              summary: coordinator receives invalid worker reports.
              description: They come from a worker of another version, or another program calling ReportLoad. The coordinator's log names the field.
              runbook_url: docs/operate/alerts.md#requests-or-packets-are-rejected
              remedy_url: http://127.0.0.1:3000/d/roost-remedies?viewPanel=8
      - eval_time: 90s
        alertname: RoostLogsLost
        exp_alerts:
          - exp_labels: {severity: warning, instance: worker-1}
            exp_annotations:
              summary: worker-1 cannot write its log file.
              description: The disk is full or the path is not writable; the log goes to standard error instead.
              runbook_url: docs/operate/alerts.md#a-process-cannot-keep-up
              remedy_url: http://127.0.0.1:3000/d/roost-remedies?viewPanel=16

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

  - name: the problems that a scheduler reports name their worker, also if that is not scraped
    interval: 5s
    input_series:
      - {series: 'roost_worker_problem{instance="coordinator",worker="a",problem="restarted"}', values: 1x11 3x150}
      - {series: 'roost_worker_problem{instance="coordinator",worker="b",problem="unreachable"}', values: 1x150}
      - {series: 'roost_worker_problem{instance="coordinator",worker="c",problem="load_overdue",model="m"}', values: 1x150}
      - {series: 'roost_worker_problem{instance="coordinator",worker="d",problem="gpu_lost"}', values: 1x150}
    alert_rule_test:
      - {eval_time: 30s, alertname: RoostWorkerRestarting}
      - eval_time: 11m
        alertname: RoostWorkerRestarting
        exp_alerts:
          - exp_labels: {severity: warning, worker: a}
            exp_annotations:
              summary: Worker a has restarted 3 times in 10 minutes.
              description: It crashes or is killed, most often for lack of memory. Its models load again each time.
              runbook_url: docs/operate/alerts.md#a-worker-or-a-scheduler-is-down
              remedy_url: http://127.0.0.1:3000/d/roost-remedies?viewPanel=4
      - eval_time: 11m
        alertname: RoostWorkerNotCallable
        exp_alerts:
          - exp_labels: {severity: warning, worker: b}
            exp_annotations:
              summary: No gateway can call the worker b.
              description: It reports, but gets no requests. `roost state` has the reason and the remedy.
              runbook_url: docs/operate/alerts.md#a-worker-cannot-be-called
              remedy_url: http://127.0.0.1:3000/d/roost-remedies?viewPanel=5
      - eval_time: 11m
        alertname: RoostLoadOverdue
        exp_alerts:
          - exp_labels: {severity: warning, worker: c, model: m}
            exp_annotations:
              summary: m takes far longer than usual to load on c.
              description: Its server hangs, or waits for memory that an endless request holds. `roost logs` has the server's output.
              runbook_url: docs/operate/alerts.md#a-load-is-overdue
              remedy_url: http://127.0.0.1:3000/d/roost-remedies?viewPanel=12
      - eval_time: 11m
        alertname: RoostGpuLost
        exp_alerts:
          - exp_labels: {severity: warning, worker: d, problem: see `roost state`}
            exp_annotations:
              summary: "d has lost a GPU: see `roost state`"
              description: Its models now load on other GPUs or on the CPU, or fail. `roost doctor` has the remedy.
              runbook_url: docs/operate/alerts.md#a-lost-gpu
              remedy_url: http://127.0.0.1:3000/d/roost-remedies?viewPanel=10

  - name: a disk that stays full, and that two workers share, of which one restarts
    interval: 5s
    input_series:
      - {series: 'roost_worker_info{instance="10.0.0.1",worker="worker-1",hardware="L4"}', values: 1x150}
      - {series: 'roost_worker_info{instance="10.0.0.2",worker="worker-2",hardware="L4"}', values: 1x150}
      - {series: 'roost_disk_free_bytes{instance="10.0.0.1",disk="a"}', values: 64000000x126 stale 64000000x23}
      - {series: 'roost_disk_free_bytes{instance="10.0.0.2",disk="a"}', values: 63000000x150}
      - {series: 'process_start_time_seconds{instance="10.0.0.1"}', values: 1x126 stale 9x23}
      - {series: 'process_start_time_seconds{instance="10.0.0.2"}', values: 2x150}
    alert_rule_test:
      - eval_time: 11m
        alertname: RoostDiskFull
        exp_alerts:
          - exp_labels: {severity: warning, instance: 10.0.0.2, worker: worker-2, disk: a, repeats: "true"}
            exp_annotations:
              summary: worker-2 has only 63MB of free disk space.
              description: Its downloads fail, and it saves no conversations.
              runbook_url: docs/operate/alerts.md#the-disk-is-full
              remedy_url: http://127.0.0.1:3000/d/roost-remedies?viewPanel=6
          - exp_labels: {severity: warning, instance: 10.0.0.1, worker: worker-1, disk: a}
            exp_annotations:
              summary: worker-1 has only 64MB of free disk space.
              description: Its downloads fail, and it saves no conversations.
              runbook_url: docs/operate/alerts.md#the-disk-is-full
              remedy_url: http://127.0.0.1:3000/d/roost-remedies?viewPanel=6
