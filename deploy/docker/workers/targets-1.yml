# The workers that Prometheus scrapes with ROOST_WORKERS=1.
- targets: [worker-1:9101]
