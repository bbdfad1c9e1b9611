# Which workers and sidecars run for each value of ROOST_WORKERS. Compose has no conditions, so docker-compose.yml looks them up here.
services:
  worker-2-of-1: {deploy: {replicas: 0}}
  worker-3-of-1: {deploy: {replicas: 0}}
  worker-2-of-2: {deploy: {replicas: 1}}
  worker-3-of-2: {deploy: {replicas: 0}}
  worker-2-of-3: {deploy: {replicas: 1}}
  worker-3-of-3: {deploy: {replicas: 1}}
