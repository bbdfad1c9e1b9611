# promtool test rules recording.test.yml
rule_files: [../rules/recording.rules.yml]
evaluation_interval: 5s
fuzzy_compare: true

tests:
  - name: hits of all lookups, over the cluster and by model
    interval: 5s
    input_series:
      - {series: 'roost_cache_lookups_total{instance="worker-1",model="a",result="hit"}', values: 0+15x24}
      - {series: 'roost_cache_lookups_total{instance="worker-2",model="a",result="miss"}', values: 0+5x24}
      - {series: 'roost_cache_lookups_total{instance="worker-2",model="b",result="miss"}', values: 0+4x24}
      - {series: 'roost_cache_lookups_total{instance="worker-2",model="b",result="join"}', values: 0+6x24}
      - {series: 'roost_evictions_total{instance="worker-2",model="a"}', values: 0+3x72}
    promql_expr_test:
      - expr: cluster:roost_cache_hit:ratio_rate1m
        eval_time: 2m
        exp_samples: [{labels: "cluster:roost_cache_hit:ratio_rate1m", value: 0.5}]
      - expr: model:roost_cache_hit:ratio_rate1m
        eval_time: 2m
        exp_samples:
          - {labels: 'model:roost_cache_hit:ratio_rate1m{model="a"}', value: 0.75}
          - {labels: 'model:roost_cache_hit:ratio_rate1m{model="b"}', value: 0}
      - expr: cluster:roost_evictions_per_lookup:ratio_rate5m
        eval_time: 2m
        exp_samples: [{labels: "cluster:roost_evictions_per_lookup:ratio_rate5m", value: 0.1}]

  - name: an idle cluster has no ratio rather than a wrong one
    interval: 5s
    input_series:
      - {series: 'roost_cache_lookups_total{instance="worker-1",model="a",result="hit"}', values: 7x24}
      - {series: 'roost_requests_total{instance="worker-1",model="a",result="ok"}', values: 7x24}
      - {series: 'roost_decisions_total{instance="coordinator",policy="weighted-score",action="SERVE"}', values: 7x24}
    promql_expr_test:
      - {expr: "cluster:roost_cache_hit:ratio_rate1m", eval_time: 2m, exp_samples: []}
      - {expr: "cluster:roost_requests_failed:ratio_rate1m", eval_time: 2m, exp_samples: []}
      - {expr: "cluster:roost_refusals:ratio_rate1m", eval_time: 2m, exp_samples: []}

  - name: failures and rejections as shares
    interval: 5s
    input_series:
      - {series: 'roost_requests_total{instance="worker-1",model="a",result="ok"}', values: 0+9x24}
      - {series: 'roost_requests_total{instance="worker-1",model="a",result="failed"}', values: 0+1x24}
      - {series: 'roost_decisions_total{instance="coordinator",policy="weighted-score",action="SERVE"}', values: 0+15x24}
      - {series: 'roost_refusals_total{instance="coordinator",reason="NO_WORKERS"}', values: 0+5x24}
    promql_expr_test:
      - expr: cluster:roost_requests_failed:ratio_rate1m
        eval_time: 2m
        exp_samples: [{labels: "cluster:roost_requests_failed:ratio_rate1m", value: 0.1}]
      - expr: cluster:roost_refusals:ratio_rate1m
        eval_time: 2m
        exp_samples: [{labels: "cluster:roost_refusals:ratio_rate1m", value: 0.25}]

  - name: a cluster that rejects every request has a rejection ratio of 1
    interval: 5s
    input_series:
      - {series: 'roost_refusals_total{instance="coordinator",reason="NO_WORKERS"}', values: 0+5x24}
    promql_expr_test:
      - expr: cluster:roost_refusals:ratio_rate1m
        eval_time: 2m
        exp_samples: [{labels: "cluster:roost_refusals:ratio_rate1m", value: 1}]

  - name: what each worker holds, queues and runs
    interval: 5s
    input_series:
      - {series: 'roost_cache_bytes{instance="worker-1"}', values: 150x12}
      - {series: 'roost_cache_capacity_bytes{instance="worker-1"}', values: 300x12}
      - {series: 'roost_queue_depth{instance="worker-1",priority="0"}', values: 3x12}
      - {series: 'roost_queue_depth{instance="worker-1",priority="9"}', values: 1x12}
      - {series: 'roost_slots{instance="worker-1"}', values: 4x12}
      - {series: 'roost_busy_slots{instance="worker-1"}', values: 1x12}
    promql_expr_test:
      - expr: instance:roost_cache_used:ratio
        eval_time: 1m
        exp_samples: [{labels: 'instance:roost_cache_used:ratio{instance="worker-1"}', value: 0.5}]
      - expr: instance:roost_queue_depth:sum
        eval_time: 1m
        exp_samples: [{labels: 'instance:roost_queue_depth:sum{instance="worker-1"}', value: 4}]
      - expr: instance:roost_slots_busy:ratio
        eval_time: 1m
        exp_samples: [{labels: 'instance:roost_slots_busy:ratio{instance="worker-1"}', value: 0.25}]

  - name: quantiles are read from the right histogram
    interval: 5s
    input_series:
      - {series: 'roost_queue_wait_seconds_bucket{instance="worker-1",priority="0",le="0.5"}', values: 0+0x24}
      - {series: 'roost_queue_wait_seconds_bucket{instance="worker-1",priority="0",le="1"}', values: 0+10x24}
      - {series: 'roost_queue_wait_seconds_bucket{instance="worker-1",priority="0",le="+Inf"}', values: 0+10x24}
      - {series: 'roost_time_to_first_token_seconds_bucket{instance="worker-1",model="a",cache="miss",le="2"}', values: 0+0x24}
      - {series: 'roost_time_to_first_token_seconds_bucket{instance="worker-1",model="a",cache="miss",le="4"}', values: 0+10x24}
      - {series: 'roost_time_to_first_token_seconds_bucket{instance="worker-1",model="a",cache="miss",le="+Inf"}', values: 0+10x24}
      - {series: 'roost_decision_seconds_bucket{instance="coordinator",le="0.0001"}', values: 0+10x24}
      - {series: 'roost_decision_seconds_bucket{instance="coordinator",le="+Inf"}', values: 0+10x24}
      - {series: 'roost_decision_seconds_sum{instance="coordinator"}', values: 0+0.625x24}
      - {series: 'roost_event_loop_lag_seconds_sum{instance="coordinator",service="coordinator"}', values: 0+1.25x24}
      - {series: 'roost_event_loop_lag_seconds_bucket{instance="coordinator",service="coordinator",le="0.01"}', values: 0+10x24}
      - {series: 'roost_event_loop_lag_seconds_bucket{instance="coordinator",service="coordinator",le="+Inf"}', values: 0+10x24}
    promql_expr_test:
      - expr: cluster:roost_queue_wait_seconds:p95_rate1m
        eval_time: 2m
        exp_samples: [{labels: "cluster:roost_queue_wait_seconds:p95_rate1m", value: 0.975}]
      - expr: cache:roost_time_to_first_token_seconds:p95_rate1m
        eval_time: 2m
        exp_samples: [{labels: 'cache:roost_time_to_first_token_seconds:p95_rate1m{cache="miss"}', value: 3.9}]
      - expr: instance:roost_decision_seconds:p99_rate1m
        eval_time: 2m
        exp_samples: [{labels: 'instance:roost_decision_seconds:p99_rate1m{instance="coordinator"}', value: 9.9e-05}]
      - expr: instance:roost_decision_seconds:rate1m
        eval_time: 2m
        exp_samples: [{labels: 'instance:roost_decision_seconds:rate1m{instance="coordinator"}', value: 0.125}]
      - expr: instance:roost_event_loop_lag_seconds:rate1m
        eval_time: 2m
        exp_samples: [{labels: 'instance:roost_event_loop_lag_seconds:rate1m{instance="coordinator"}', value: 0.25}]
      - expr: instance:roost_event_loop_lag_seconds:p99_rate1m
        eval_time: 2m
        exp_samples: [{labels: 'instance:roost_event_loop_lag_seconds:p99_rate1m{instance="coordinator"}', value: 0.0099}]

  - name: a worker's speed has its name
    interval: 5s
    input_series:
      - {series: 'roost_worker_info{instance="10.0.0.1",worker="worker-1",hardware="L4"}', values: 1x400}
      - {series: 'roost_time_per_output_token_seconds_sum{instance="10.0.0.1",model="a"}', values: 0+0.25x300}
      - {series: 'roost_time_per_output_token_seconds_count{instance="10.0.0.1",model="a"}', values: 0+1x300}
      - {series: 'roost_tokens_generated_total{instance="10.0.0.1",model="a"}', values: 0+100x300}
    promql_expr_test:
      - expr: instance_model:roost_time_per_output_token_seconds:mean
        eval_time: 6m
        exp_samples: [{labels: 'instance_model:roost_time_per_output_token_seconds:mean{instance="10.0.0.1",model="a",worker="worker-1",hardware="L4"}', value: 0.25}]
      - expr: instance_model:roost_tokens_generated:rate5m
        eval_time: 6m
        exp_samples: [{labels: 'instance_model:roost_tokens_generated:rate5m{instance="10.0.0.1",model="a",worker="worker-1",hardware="L4"}', value: 20}]
