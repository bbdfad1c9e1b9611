# The workers that Prometheus scrapes with ROOST_WORKERS=3.
- targets: [worker-1:9101, worker-2:9102, worker-3:9103]
