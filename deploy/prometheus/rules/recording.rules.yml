# Shared ratios and quantiles. Names are level:metric:operation, where level lists the remaining labels ("cluster" for none).
# The 1-minute window holds 12 samples at a 5 s scrape interval.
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

  - name: roost-requests
    rules:
      - record: cluster:roost_requests_failed:ratio_rate1m
        expr: |
          (sum(rate(roost_requests_total{result="failed"}[1m])) or vector(0))
            / (sum(rate(roost_requests_total[1m])) > 0)
      # Share of scheduling requests that were rejected.
      - record: cluster:roost_refusals:ratio_rate1m
        expr: |
          (sum(rate(roost_refusals_total[1m])) or vector(0))
            / (((sum(rate(roost_decisions_total[1m])) or vector(0)) + (sum(rate(roost_refusals_total[1m])) or vector(0))) > 0)
      - record: cache:roost_time_to_first_token_seconds:p95_rate1m
        expr: histogram_quantile(0.95, sum by (cache, le) (rate(roost_time_to_first_token_seconds_bucket[1m])))

  # The SLO and its errors: failed generations, and requests that find no worker. Unknown models are client errors and do not count.
  - name: roost-objective
    rules:
      # The SLO target: the share of requests that must succeed. Change it here.
      - record: cluster:roost_objective:ratio
        expr: vector(0.99)
      - record: cluster:roost_errors:ratio_rate5m
        expr: |
          ((sum(rate(roost_requests_total{result="failed"}[5m])) or vector(0)) + (sum(rate(roost_refusals_total{reason=~"NO_.*"}[5m])) or vector(0)))
            / (((sum(rate(roost_requests_total[5m])) or vector(0)) + (sum(rate(roost_refusals_total{reason=~"NO_.*"}[5m])) or vector(0))) > 0)
      - record: cluster:roost_errors:ratio_rate30m
        expr: |
          ((sum(rate(roost_requests_total{result="failed"}[30m])) or vector(0)) + (sum(rate(roost_refusals_total{reason=~"NO_.*"}[30m])) or vector(0)))
            / (((sum(rate(roost_requests_total[30m])) or vector(0)) + (sum(rate(roost_refusals_total{reason=~"NO_.*"}[30m])) or vector(0))) > 0)
      - record: cluster:roost_errors:ratio_rate1h
        expr: |
          ((sum(rate(roost_requests_total{result="failed"}[1h])) or vector(0)) + (sum(rate(roost_refusals_total{reason=~"NO_.*"}[1h])) or vector(0)))
            / (((sum(rate(roost_requests_total[1h])) or vector(0)) + (sum(rate(roost_refusals_total{reason=~"NO_.*"}[1h])) or vector(0))) > 0)
      - record: cluster:roost_errors:ratio_rate6h
        expr: |
          ((sum(rate(roost_requests_total{result="failed"}[6h])) or vector(0)) + (sum(rate(roost_refusals_total{reason=~"NO_.*"}[6h])) or vector(0)))
            / (((sum(rate(roost_requests_total[6h])) or vector(0)) + (sum(rate(roost_refusals_total{reason=~"NO_.*"}[6h])) or vector(0))) > 0)

  - name: roost-queues
    rules:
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
