# Settings for stacks that share a small machine with other tests. The tests add this file to the Compose file that they start.

x-checked-rarely: &checked-rarely
  healthcheck: {interval: 15s} # at 5 s, the health checks of one stack use half a core

x-patient-worker: &patient-worker
  <<: *checked-rarely
  environment: {ROOST_WORKER_DRAIN_TIMEOUT_S: 600} # an answer of 128 tokens can take minutes
  stop_grace_period: 610s

services:
  coordinator: *checked-rarely
  gateway: *checked-rarely
  prometheus: *checked-rarely
  sidecar-1: *checked-rarely
  sidecar-2: *checked-rarely
  sidecar-3: *checked-rarely
  worker-1: *patient-worker
  worker-2: *patient-worker
  worker-3: *patient-worker
