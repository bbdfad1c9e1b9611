#!/usr/bin/env bash
# Upgrade a running Compose cluster to newly built or pulled images without downtime. Scalable services start new containers before the
# old ones stop. Workers with a fixed port are replaced one at a time. Each container finishes its running requests first.
set -euo pipefail

renew() {
  docker compose up --detach --wait --no-deps --no-build "$1"
}

replace() {
  local service=$1 old
  old=$(docker compose ps --quiet "$service")
  [ -n "$old" ] || return 0
  # shellcheck disable=SC2086  # split into one argument per container
  set -- $old
  docker compose up --detach --wait --no-deps --no-build --no-recreate --scale "$service=$(($# * 2))" "$service"
  docker stop "$@" >/dev/null
  docker rm "$@" >/dev/null
}

for service in coordinator sidecar-1 sidecar-2 sidecar-3 worker-1 worker-2 worker-3; do renew "$service"; done
replace worker
replace gateway
