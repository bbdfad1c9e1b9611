# promtool test rules gossip.test.yml
rule_files: [../rules/gossip.rules.yml]
evaluation_interval: 5s
fuzzy_compare: true

tests:
  - name: a healthy cluster of sidecars is quiet
    interval: 5s
    input_series:
      - {series: 'up{job="roost-gossip",instance="sidecar-1"}', values: 1x120}
      - {series: 'roost_build_info{job="roost-gossip",instance="sidecar-1",service="gossip",version="1"}', values: 1x120}
      - {series: 'roost_gossip_members{instance="sidecar-1",status="alive"}', values: 3x120}
      - {series: 'roost_gossip_members{instance="sidecar-2",status="alive"}', values: 3x120}
      - {series: 'roost_gossip_health_score{instance="sidecar-1"}', values: 0x60 1x60}
      - {series: 'roost_gossip_view_age_seconds{instance="sidecar-1",stat="p99"}', values: 5x120}
      - {series: 'roost_gossip_drops_total{instance="sidecar-1",reason="wrong_key"}', values: 0x120}
    alert_rule_test:
      - {eval_time: 9m, alertname: RoostSidecarDown}
      - {eval_time: 9m, alertname: RoostSidecarsDisagree}
      - {eval_time: 9m, alertname: RoostSidecarUnwell}
      - {eval_time: 9m, alertname: RoostViewStale}
      - {eval_time: 9m, alertname: RoostSidecarStrangers}

  - name: a cluster with a coordinator and without sidecars is quiet
    interval: 5s
    input_series:
      - {series: 'up{job="roost-coordinator",instance="coordinator"}', values: 1x120}
    alert_rule_test:
      - {eval_time: 9m, alertname: RoostSidecarsDisagree}

  - name: a sidecar that is gone
    interval: 5s
    input_series:
      - {series: 'up{job="roost-gossip",instance="sidecar-2"}', values: 1 0x20}
      - {series: 'roost_build_info{job="roost-gossip",instance="sidecar-2",service="gossip",version="1"}', values: 1 stale}
    alert_rule_test:
      - {eval_time: 20s, alertname: RoostSidecarDown}
      - eval_time: 60s
        alertname: RoostSidecarDown
        exp_alerts:
          - exp_labels: {severity: warning, job: roost-gossip, instance: sidecar-2}
            exp_annotations:
              summary: Sidecar sidecar-2 cannot be scraped.
              description: Scrapes have failed for 30 s. Its worker finishes running requests, and the other sidecars send it no new ones.
              runbook_url: docs/operate/alerts.md#a-worker-or-a-scheduler-is-down
              remedy_url: http://127.0.0.1:3000/d/roost-remedies?viewPanel=4

  - name: a sidecar that was removed while Prometheus restarted is no partition
    interval: 5s
    input_series:
      - {series: 'roost_gossip_members{instance="sidecar-1",status="alive"}', values: 3 1x60}
      - {series: 'roost_gossip_members{instance="sidecar-2",status="alive"}', values: "3"}
    alert_rule_test:
      - {eval_time: 3m, alertname: RoostSidecarsDisagree}

  - name: a network partition fires after 2 minutes and not before
    interval: 5s
    input_series:
      - {series: 'roost_gossip_members{instance="sidecar-1",status="alive"}', values: 3x60}
      - {series: 'roost_gossip_members{instance="sidecar-2",status="alive"}', values: 1x60}
    alert_rule_test:
      - {eval_time: 1m, alertname: RoostSidecarsDisagree}
      - eval_time: 3m
        alertname: RoostSidecarsDisagree
        exp_alerts:
          - exp_labels: {severity: warning}
            exp_annotations:
              summary: Sidecars disagree about 2 member(s).
              description: Membership normally converges within seconds, so the network is partitioned or dropping packets. Gossip recovers when the network does.
              runbook_url: docs/operate/alerts.md#a-process-cannot-keep-up
              remedy_url: http://127.0.0.1:3000/d/roost-remedies?viewPanel=16

  - name: a sidecar that is slow, has stale load records, and receives foreign packets
    interval: 5s
    input_series:
      - {series: 'roost_gossip_health_score{instance="sidecar-3"}', values: 6x60}
      - {series: 'roost_gossip_view_age_seconds{instance="sidecar-3",stat="p99"}', values: 40x60}
      - {series: 'roost_gossip_drops_total{instance="sidecar-3",reason="wrong_key"}', values: 0+50x60}
    alert_rule_test:
      - eval_time: 3m
        alertname: RoostSidecarUnwell
        exp_alerts:
          - exp_labels: {severity: warning, instance: sidecar-3}
            exp_annotations:
              summary: Sidecar sidecar-3 is slow or loses packets (health 6 of 7).
              description: It misses its own deadlines. Check whether its machine is short of CPU or memory.
              runbook_url: docs/operate/alerts.md#a-process-cannot-keep-up
              remedy_url: http://127.0.0.1:3000/d/roost-remedies?viewPanel=16
      - eval_time: 3m
        alertname: RoostViewStale
        exp_alerts:
          - exp_labels: {severity: warning, instance: sidecar-3, stat: p99}
            exp_annotations:
              summary: Sidecar sidecar-3 schedules with load records that are 40s old.
              description: Load is published at least every 5 s. State exchange is failing, or the cluster is too large for the gossip bandwidth budget.
              runbook_url: docs/operate/alerts.md#a-process-cannot-keep-up
              remedy_url: http://127.0.0.1:3000/d/roost-remedies?viewPanel=16
      - eval_time: 3m
        alertname: RoostSidecarStrangers
        exp_alerts:
          - exp_labels: {severity: warning, instance: sidecar-3}
            exp_annotations:
              summary: Sidecar sidecar-3 rejects 10 packets per second.
              description: The packets have the wrong key or cluster name, are replayed, or come from a clock more than 30 s off. See docs/internals/gossip.md.
              runbook_url: docs/operate/alerts.md#requests-or-packets-are-rejected
              remedy_url: http://127.0.0.1:3000/d/roost-remedies?viewPanel=8
