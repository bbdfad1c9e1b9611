# Alerts for gossip sidecars. None fires in a cluster without sidecars.
groups:
  - name: roost-gossip
    rules:
      - alert: RoostSidecarDown
        expr: up == 0 and ignoring (service, version) present_over_time(roost_build_info{service="gossip"}[1d]) unless on (instance) instance:roost_starting:info
        for: 30s
        labels: {severity: warning}
        annotations:
          summary: Sidecar {{ $labels.instance }} cannot be scraped.
          description: Scrapes have failed for 30 s. Its worker finishes running requests, and the other sidecars send it no new ones.
          runbook_url: docs/operate/alerts.md#a-worker-or-a-scheduler-is-down
          remedy_url: '{{ or $externalLabels.grafana_url "http://127.0.0.1:3000" }}/d/roost-remedies?viewPanel=4'
      - alert: RoostSidecarsDisagree
        # A sidecar that was removed while Prometheus restarted would otherwise count for 5 more minutes.
        expr: max(last_over_time(roost_gossip_members{status="alive"}[90s])) - min(last_over_time(roost_gossip_members{status="alive"}[90s])) > 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: Sidecars disagree about {{ $value }} member(s).
          description: Membership normally converges within seconds, so the network is partitioned or dropping packets. Gossip recovers when the network does.
          runbook_url: docs/operate/alerts.md#a-process-cannot-keep-up
          remedy_url: '{{ or $externalLabels.grafana_url "http://127.0.0.1:3000" }}/d/roost-remedies?viewPanel=16'
      - alert: RoostSidecarUnwell
        expr: roost_gossip_health_score >= 4
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: Sidecar {{ $labels.instance }} is slow or loses packets (health {{ $value }} of 7).
          description: It misses its own deadlines. Check whether its machine is short of CPU or memory.
          runbook_url: docs/operate/alerts.md#a-process-cannot-keep-up
          remedy_url: '{{ or $externalLabels.grafana_url "http://127.0.0.1:3000" }}/d/roost-remedies?viewPanel=16'
      - alert: RoostViewStale
        expr: roost_gossip_view_age_seconds{stat="p99"} > 15
        for: 30s
        labels: {severity: warning}
        annotations:
          summary: Sidecar {{ $labels.instance }} schedules with load records that are {{ $value | humanizeDuration }} old.
          description: Load is published at least every 5 s. State exchange is failing, or the cluster is too large for the gossip bandwidth budget.
          runbook_url: docs/operate/alerts.md#a-process-cannot-keep-up
          remedy_url: '{{ or $externalLabels.grafana_url "http://127.0.0.1:3000" }}/d/roost-remedies?viewPanel=16'
      - alert: RoostSidecarStrangers
        expr: sum by (instance) (rate(roost_gossip_drops_total{reason=~"wrong_key|wrong_cluster|skewed|replayed"}[1m])) > 1
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: Sidecar {{ $labels.instance }} rejects {{ $value | humanize }} packets per second.
          description: The packets have the wrong key or cluster name, are replayed, or come from a clock more than 30 s off. See docs/internals/gossip.md.
          runbook_url: docs/operate/alerts.md#requests-or-packets-are-rejected
          remedy_url: '{{ or $externalLabels.grafana_url "http://127.0.0.1:3000" }}/d/roost-remedies?viewPanel=8'
