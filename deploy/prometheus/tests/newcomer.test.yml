# promtool test rules newcomer.test.yml: what every new user does must fire no alert at any moment.
rule_files: [../rules/*.rules.yml]
evaluation_interval: 10s

tests:
  - name: a mistyped model, two tries with a half-copied file by a client that retries, and a missed scrape
    interval: 10s
    input_series:
      - {series: 'roost_gateway_requests_total{instance="gateway",result="ok"}', values: 0x5 1x5 4x350}
      - {series: 'roost_gateway_requests_total{instance="gateway",result="unknown_model"}', values: 0x12 1x4 2x4 3x4 4x4 5x330}
      - {series: 'roost_refusals_total{instance="coordinator",reason="UNKNOWN_MODEL"}', values: 0x12 1x4 2x4 3x4 4x4 5x330}
      - {series: 'roost_gateway_requests_total{instance="gateway",result="model_load_failed"}', values: 0x29 3x5 6x325}
      - {series: 'roost_gateway_model_requests_total{instance="gateway",model="half",outcome="failed"}', values: 0x29 3x5 6x325}
      - {series: 'roost_requests_total{instance="worker-1",model="half",result="failed"}', values: 0x29 9x5 18x325}
      - {series: 'roost_model_loads_total{instance="worker-1",model="half",result="failed"}', values: 0x29 3x5 6x100 stale 6x220}
      - {series: 'roost_worker_info{instance="worker-1",worker="worker-1",hardware="CPU"}', values: 1x360}
    promql_expr_test:
      - {expr: 'count_over_time(ALERTS{alertstate="firing"}[1h])', eval_time: 1h}

  - name: after `down` and `up`, the gateway and the workers start 100 s after Prometheus; a later failure still fires
    interval: 10s
    input_series:
      - {series: 'process_start_time_seconds{job="prometheus",instance="prometheus"}', values: 0x30 _x6 370x60}
      - {series: 'up{job="roost-gateway",instance="gateway"}', values: 1x29 0 _x6 0x10 1x3 0x40}
      - {series: 'roost_build_info{job="roost-gateway",instance="gateway",service="gateway"}', values: 1x29 stale _x17 1x3 stale}
      - {series: 'up{job="roost-coordinator",instance="coordinator"}', values: 1x30 _x6 1x60}
      - {series: 'roost_build_info{job="roost-coordinator",instance="coordinator",service="coordinator"}', values: 1x30 _x6 1x60}
      - {series: 'process_start_time_seconds{job="roost-coordinator",instance="coordinator"}', values: 0x30 _x6 370x60}
      - {series: 'roost_workers{job="roost-coordinator",instance="coordinator",liveness="live"}', values: 3x30 _x6 0x10 3x50}
    promql_expr_test:
      - {expr: 'count_over_time(ALERTS{alertstate="firing"}[150s])', eval_time: 520s}
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 540s
        exp_samples: [{labels: '{alertname="RoostGatewayDown"}', value: 1}]
