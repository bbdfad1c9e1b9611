# Settings for stacks that share a small machine with other tests. The tests add this file to the Compose file that they start.

x-checked-sooner: &checked-sooner
  healthcheck: {interval: 15s} # an old engine waits a whole interval before the first check

x-patient-worker: &patient-worker
  <<: *checked-sooner
  environment: {ROOST_WORKER_DRAIN_TIMEOUT_S: 600} # an answer of 128 tokens can take minutes
  stop_grace_period: 610s

services:
  coordinator: *checked-sooner
  gateway: *checked-sooner
  prometheus: *checked-sooner
  sidecar-1: *checked-sooner
  sidecar-2: *checked-sooner
  sidecar-3: *checked-sooner
  worker-1: *patient-worker
  worker-2: *patient-worker
  worker-3: *patient-worker
