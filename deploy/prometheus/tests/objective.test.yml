# promtool test rules objective.test.yml (a separate file, because these tests span hours and use longer steps)
rule_files: [../rules/recording.rules.yml, ../rules/alerts.rules.yml]
evaluation_interval: 1m
fuzzy_compare: true

tests:
  - name: without a gateway, of a hundred requests one fails and three find no worker, for hours; an unknown model is the caller's mistake
    interval: 1m
    input_series:
      - {series: 'roost_requests_total{instance="worker-1",model="a",result="ok"}', values: 0+96x360}
      - {series: 'roost_requests_total{instance="worker-1",model="a",result="failed"}', values: 0+1x360}
      - {series: 'roost_refusals_total{instance="coordinator",reason="NO_WORKERS"}', values: 0+3x360}
      - {series: 'roost_refusals_total{instance="coordinator",reason="UNKNOWN_MODEL"}', values: 0+50x360}
    promql_expr_test:
      - expr: cluster:roost_objective:ratio
        eval_time: 6h
        exp_samples: [{labels: "cluster:roost_objective:ratio", value: 0.99}]
      - expr: cluster:roost_errors:ratio_rate5m
        eval_time: 6h
        exp_samples: [{labels: "cluster:roost_errors:ratio_rate5m", value: 0.04}]
      - expr: cluster:roost_errors:ratio_rate30m
        eval_time: 6h
        exp_samples: [{labels: "cluster:roost_errors:ratio_rate30m", value: 0.04}]
      - expr: cluster:roost_errors:ratio_rate1h
        eval_time: 6h
        exp_samples: [{labels: "cluster:roost_errors:ratio_rate1h", value: 0.04}]
      - expr: cluster:roost_errors:ratio_rate6h
        eval_time: 6h
        exp_samples: [{labels: "cluster:roost_errors:ratio_rate6h", value: 0.04}]

  - name: errors that would use the monthly budget in 2 days fire after 1 hour, and resolve when they stop
    interval: 1m
    input_series:
      - {series: 'roost_requests_total{instance="worker-1",model="a",result="ok"}', values: 0+80x180}
      - {series: 'roost_requests_total{instance="worker-1",model="a",result="failed"}', values: 0x60 0+20x60 1200x60}
    alert_rule_test:
      - {eval_time: 65m, alertname: RoostErrorBudgetBurning}
      - eval_time: 2h
        alertname: RoostErrorBudgetBurning
        exp_alerts:
          - exp_labels: {severity: critical}
            exp_annotations:
              summary: 20% of requests failed in the last 5 minutes, and the 1-hour error rate is too high.
              description: At this rate the monthly error budget lasts 2 days.
              runbook_url: docs/operate/alerts.md#requests-fail
              remedy_url: http://127.0.0.1:3000/d/roost-remedies?viewPanel=7
      - {eval_time: 130m, alertname: RoostErrorBudgetBurning}

  - name: a slower leak fires within hours
    interval: 1m
    input_series:
      - {series: 'roost_requests_total{instance="worker-1",model="a",result="ok"}', values: 0+90x360}
      - {series: 'roost_requests_total{instance="worker-1",model="a",result="failed"}', values: 0+10x360}
    alert_rule_test:
      - {eval_time: 6h, alertname: RoostErrorBudgetBurning}
      - eval_time: 6h
        alertname: RoostErrorBudgetLeaking
        exp_alerts:
          - exp_labels: {severity: warning}
            exp_annotations:
              summary: 10% of requests failed in the last 30 minutes, and the 6-hour error rate is too high.
              description: At this rate the monthly error budget lasts 5 days.
              runbook_url: docs/operate/alerts.md#requests-fail
              remedy_url: http://127.0.0.1:3000/d/roost-remedies?viewPanel=7

  - name: a lone caller whose every request fails after 6 minutes, for a load that fails
    interval: 30s
    input_series:
      - series: 'roost_gateway_model_requests_total{instance="gateway",model="m",outcome="failed"}'
        values: &slowly 0x11 1x11 2x11 3x11 4x11 5x11 6x11 7x11 8x11 9x11 10x11 11x11
      - {series: 'roost_model_loads_total{instance="w",model="m",result="failed"}', values: *slowly}
      - {series: 'roost_worker_info{instance="w",worker="w",hardware="CPU"}', values: 1x150}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 30m
        exp_samples: [{labels: '{alertname="RoostModelFailing"}', value: 1}]
      - expr: count(ALERTS{alertname="RoostModelLoadsFailing", alertstate="firing"})
        eval_time: 65m
        exp_samples: [{labels: "{}", value: 1}]
