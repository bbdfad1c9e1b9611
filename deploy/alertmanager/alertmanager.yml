# Alert routing. By default alerts only appear at <http://127.0.0.1:9093>. To get notifications, add an entry under `receivers`, such as
#
#   - name: people
#     webhook_configs: [{url: "https://example.com/alerts"}]
#
# and set it as the route's receiver. See https://prometheus.io/docs/alerting/latest/configuration/ for email, Slack, PagerDuty and others.
route:
  receiver: page-only
  group_by: [alertname]
  group_wait: 10s # batch alerts that start together
  group_interval: 1m
  repeat_interval: 4h

receivers:
  - name: page-only

# One cause sends one notification. The overview's table "Firing alerts" is generated from these rules, and hides the same alerts.
inhibit_rules:
  # When nothing can be scheduled, suppress the alerts that follow from that.
  - source_matchers: ['alertname=~"RoostCoordinatorDown|RoostNoLiveWorkers"']
    target_matchers: ['alertname=~"RoostWorkerDisconnected|RoostAttemptsFailing|RoostRefusalsHigh|RoostClientsWaiting|RoostFirstTokenSlow"']
  - source_matchers: ['alertname="RoostNoLiveWorkers"']
    target_matchers: ['alertname=~"RoostWorkerDead|RoostWorkerUnreachable|RoostModelFailing|RoostQueueGrowing"']
  - source_matchers: ['alertname="RoostNoLiveWorkers"']
    target_matchers: ['alertname=~"RoostRequestsFailing|RoostErrorBudgetBurning|RoostErrorBudgetLeaking"']

  # A worker behind NAT is scraped through a gateway.
  - source_matchers: ['alertname="RoostGatewayDown"']
    target_matchers: ['alertname="RoostWorkerUnreachable"', 'via="gateway"']

  # The same failed requests, from the most urgent alert to the least.
  - source_matchers: ['alertname="RoostRequestsFailing"']
    target_matchers: ['alertname=~"RoostErrorBudgetBurning|RoostErrorBudgetLeaking|RoostModelFailing|RoostAttemptsFailing|RoostRefusalsHigh"']
  - source_matchers: ['alertname="RoostErrorBudgetBurning"']
    target_matchers: ['alertname="RoostErrorBudgetLeaking"']
  - source_matchers: ['alertname="RoostRefusalsHigh"']
    target_matchers: ['alertname="RoostAttemptsFailing"']

  # A model whose requests fail has alerted minutes before its loads do.
  - source_matchers: ['alertname="RoostModelFailing"']
    target_matchers: ['alertname="RoostModelLoadsFailing"']
    equal: [model]

  # A cause silences its effects on the same model or machine.
  - source_matchers: ['alertname="RoostDiskFull"', 'repeats=""']
    target_matchers: ['alertname="RoostDiskFull"', 'repeats="true"']
    equal: [disk]
  - source_matchers: ['alertname="RoostRolloutStopped"']
    target_matchers: ['alertname="RoostModelLoadsFailing"']
    equal: [model]
  - source_matchers: ['alertname=~"RoostGpuLost|RoostDiskFull"']
    target_matchers: ['alertname=~"RoostModelLoadsFailing|RoostLoadOverdue|RoostWorkerSlow"']
    equal: [worker]
  - source_matchers: ['alertname="RoostWorkerRestarting"']
    target_matchers: ['alertname=~"RoostWorkerDead|RoostWorkerUnreachable|RoostWorkerDisconnected"']
    equal: [worker]
  - source_matchers: ['alertname=~"RoostWorkerDead|RoostWorkerNotCallable"']
    target_matchers: ['alertname=~"RoostWorkerUnreachable|RoostWorkerDisconnected"']
    equal: [worker]

  # The same waits.
  - source_matchers: ['alertname=~"RoostQueueGrowing|RoostCacheThrashing"']
    target_matchers: ['alertname=~"RoostClientsWaiting|RoostFirstTokenSlow"']
  - source_matchers: ['alertname="RoostClientsWaiting"']
    target_matchers: ['alertname="RoostFirstTokenSlow"']
