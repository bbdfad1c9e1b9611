# Shared ratios and quantiles. Names are level:metric:operation, where level lists the remaining labels ("cluster" for none).
# The 1-minute window holds 6 samples at a 10 s scrape interval.
groups:
  - name: roost-cache
    rules:
      # Share of lookups that found the model ready, 0 to 1. A join (already loading) is no hit.
      - record: cluster:roost_cache_hit:ratio_rate1m
        expr: |
          (sum(rate(roost_cache_lookups_total{result="hit"}[1m])) or vector(0))
            / (sum(rate(roost_cache_lookups_total[1m])) > 0)
      - record: model:roost_cache_hit:ratio_rate1m
        expr: |
          (sum by (model) (rate(roost_cache_lookups_total{result="hit"}[1m])) or 0 * sum by (model) (rate(roost_cache_lookups_total[1m])))
            / (sum by (model) (rate(roost_cache_lookups_total[1m])) > 0)
      - record: instance:roost_cache_used:ratio
        expr: sum by (instance) (roost_cache_bytes) / (sum by (instance) (roost_cache_capacity_bytes) > 0)
      # Evictions per lookup. If this is close to the miss ratio, every miss evicts another model.
      - record: cluster:roost_evictions_per_lookup:ratio_rate5m
        expr: |
          (sum(rate(roost_evictions_total[5m])) or vector(0))
            / (sum(rate(roost_cache_lookups_total[5m])) > 0)
      # The share of each worker's time in which it loads a model.
      - record: instance:roost_loading:ratio_rate1m
        expr: sum by (instance) (rate(roost_loading_seconds_total[1m]))
      # The prompt cache hit rate: the share of prompt tokens that were reused. It needs 5 requests, in the last minute or else in 10.
      - record: model:roost_prompt_reuse:ratio
        expr: |
          (
            sum by (model) (rate(roost_prefill_tokens_total{result="reused"}[1m])) / (sum by (model) (rate(roost_prefill_tokens_total[1m])) > 0)
              and sum by (model) (increase(roost_prompt_tokens_count[1m])) >= 5
          ) or (
            sum by (model) (rate(roost_prefill_tokens_total{result="reused"}[10m])) / (sum by (model) (rate(roost_prefill_tokens_total[10m])) > 0)
              and sum by (model) (increase(roost_prompt_tokens_count[10m])) >= 5
          )

  - name: roost-workers
    rules:
      # Each worker's name and hardware. It lasts while the worker is down. One that has stated neither has the name of its target.
      - record: instance:roost_worker:info
        expr: |
          max by (instance, worker, hardware) (roost_worker_info)
            or on (instance) (instance:roost_worker:info and on (instance) up)
            or on (instance) label_replace(max by (instance) (present_over_time(roost_build_info{service="worker"}[1d])), "worker", "$1", "instance", "(.+)")
      # The mean time per output token. It needs 3 responses, in the last minute or else in 15.
      - record: instance_model:roost_time_per_output_token_seconds:mean
        expr: |
          (
            sum by (instance, model) (increase(roost_time_per_output_token_seconds_sum[1m]))
              / (sum by (instance, model) (increase(roost_time_per_output_token_seconds_count[1m])) >= 3)
            or sum by (instance, model) (increase(roost_time_per_output_token_seconds_sum[15m]))
              / (sum by (instance, model) (increase(roost_time_per_output_token_seconds_count[15m])) >= 3)
          ) * on (instance) group_left (worker, hardware) instance:roost_worker:info
      # For each of those models, the tokens per second that its worker generates for all models.
      - record: instance_model:roost_tokens_generated:rate5m
        expr: |
          0 * instance_model:roost_time_per_output_token_seconds:mean
            + on (instance) group_left sum by (instance) (rate(roost_tokens_generated_total[5m]))

  - name: roost-requests
    rules:
      - record: cluster:roost_requests_failed:ratio_rate1m
        expr: |
          (sum(rate(roost_requests_total{result="failed"}[1m])) or vector(0))
            / (sum(rate(roost_requests_total[1m])) > 0)
      - record: cluster:roost_failed_attempts:rate1m
        expr: |
          (sum(rate(roost_requests_total{result="failed"}[1m])) or vector(0))
            + (sum(rate(roost_refusals_total{reason=~"NO_WORKERS|NO_CAPACITY|MODEL_LOAD_FAILED"}[1m])) or vector(0))
      # Share of scheduling requests that were rejected.
      - record: cluster:roost_refusals:ratio_rate1m
        expr: |
          (sum(rate(roost_refusals_total[1m])) or vector(0))
            / (((sum(rate(roost_decisions_total[1m])) or vector(0)) + (sum(rate(roost_refusals_total[1m])) or vector(0))) > 0)
      - record: cache:roost_time_to_first_token_seconds:p95_rate1m
        expr: histogram_quantile(0.95, sum by (cache, le) (rate(roost_time_to_first_token_seconds_bucket[1m])))

  # The SLO and its errors, as clients see them: each request counts once, and a caller's own mistake is no error.
  # Where no gateway is scraped, the workers' and schedulers' attempts count instead.
  - name: roost-objective
    rules:
      # The SLO target: the share of requests that must succeed. Change it here.
      - record: cluster:roost_objective:ratio
        expr: vector(0.99)
      - record: cluster:roost_client_errors:rate5m
        expr: |
          sum(rate(roost_gateway_requests_total{result!~"ok|cancelled|invalid_field|not_allowed|not_identified|not_served_here|quota_exceeded|tenant_limit|unknown_model"}[5m]))
            or (sum(rate(roost_requests_total{result="failed"}[5m])) or vector(0))
              + (sum(rate(roost_refusals_total{reason=~"NO_WORKERS|NO_CAPACITY|MODEL_LOAD_FAILED"}[5m])) or vector(0))
      - record: cluster:roost_client_requests:rate5m
        expr: |
          sum(rate(roost_gateway_requests_total[5m]))
            or (sum(rate(roost_requests_total[5m])) or vector(0))
              + (sum(rate(roost_refusals_total{reason=~"NO_WORKERS|NO_CAPACITY|MODEL_LOAD_FAILED"}[5m])) or vector(0))
      - record: cluster:roost_errors:ratio_rate1m
        expr: |
          sum(rate(roost_gateway_requests_total{result!~"ok|cancelled|invalid_field|not_allowed|not_identified|not_served_here|quota_exceeded|tenant_limit|unknown_model"}[1m]))
            / (sum(rate(roost_gateway_requests_total[1m])) > 0)
            or cluster:roost_requests_failed:ratio_rate1m unless on () roost_gateway_running
      - record: cluster:roost_errors:ratio_rate5m
        expr: cluster:roost_client_errors:rate5m / (cluster:roost_client_requests:rate5m > 0)
      - record: cluster:roost_errors:ratio_rate30m
        expr: sum_over_time(cluster:roost_client_errors:rate5m[30m]) / (sum_over_time(cluster:roost_client_requests:rate5m[30m]) > 0)
      - record: cluster:roost_errors:ratio_rate1h
        expr: sum_over_time(cluster:roost_client_errors:rate5m[1h]) / (sum_over_time(cluster:roost_client_requests:rate5m[1h]) > 0)
      - record: cluster:roost_errors:ratio_rate6h
        expr: sum_over_time(cluster:roost_client_errors:rate5m[6h]) / (sum_over_time(cluster:roost_client_requests:rate5m[6h]) > 0)

  - name: roost-queues
    rules:
      - record: model:roost_queued_requests:sum
        expr: sum by (model) (roost_queued_requests)
      # Of the requests that ended in the last 5 minutes, those that waited over 10 s in queues and loads, and those with a TTFT over 30 s.
      - record: tenant:roost_long_waits:increase5m
        expr: |
          sum by (tenant) (increase(roost_gateway_tenant_wait_seconds_count[5m]))
            - sum by (tenant) (increase(roost_gateway_tenant_wait_seconds_bucket{le="10.0"}[5m]))
      - record: cluster:roost_late_first_tokens:increase5m
        expr: sum(increase(roost_gateway_first_token_seconds_count[5m])) - sum(increase(roost_gateway_first_token_seconds_bucket{le="30.0"}[5m]))
      - record: instance:roost_queue_depth:sum
        expr: sum by (instance) (roost_queue_depth)
      - record: instance:roost_slots_busy:ratio
        expr: sum by (instance) (roost_busy_slots) / (sum by (instance) (roost_slots) > 0)
      - record: cluster:roost_queue_wait_seconds:p95_rate1m
        expr: histogram_quantile(0.95, sum by (le) (rate(roost_queue_wait_seconds_bucket[1m])))

  - name: roost-control-plane
    rules:
      - record: instance:roost_decision_seconds:p99_rate1m
        expr: histogram_quantile(0.99, sum by (instance, le) (rate(roost_decision_seconds_bucket[1m])))
      # Seconds per second spent on decisions, and seconds per second of event loop lag.
      - record: instance:roost_decision_seconds:rate1m
        expr: sum by (instance) (rate(roost_decision_seconds_sum[1m]))
      - record: instance:roost_event_loop_lag_seconds:rate1m
        expr: sum by (instance) (rate(roost_event_loop_lag_seconds_sum[1m]))
      - record: instance:roost_event_loop_lag_seconds:p99_rate1m
        expr: histogram_quantile(0.99, sum by (instance, le) (rate(roost_event_loop_lag_seconds_bucket[1m])))
