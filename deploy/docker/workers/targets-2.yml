# The workers that Prometheus scrapes with ROOST_WORKERS=2.
- targets: [worker-1:9101, worker-2:9102]
