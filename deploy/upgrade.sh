#!/usr/bin/env bash
# Upgrade a running Compose cluster to newly built or pulled images, one container at a time. Each finishes its running requests first.
# The API stays up throughout with the two gateways of docker-compose.replicated.yml. A single gateway is down while it restarts.
set -euo pipefail

up() {
  docker compose up --detach --wait --no-deps --no-build "$@"
}

is_running() {
  docker compose ps --services | grep -x "$1" >/dev/null
}

remove() {
  docker stop "$@" >/dev/null
  docker rm "$@" >/dev/null
}

# Extra workers have no published port, so the new ones start before the old ones stop.
replace_extra_workers() {
  # shellcheck disable=SC2046  # split into one argument per container
  set -- $(docker compose ps --quiet worker)
  up --no-recreate --scale "worker=$(($# * 2))" worker
  remove "$@"
}

replace_shared_gateways() {
  local old new
  # shellcheck disable=SC2046
  set -- $(docker compose ps --quiet gateway)
  for old in "$@"; do
    remove "$old"
    up --no-recreate --scale "gateway=$#" gateway
    # On a shared port, the other gateway may have answered the health check.
    for new in $(docker compose ps --quiet gateway); do
      [[ " $* " == *" $new "* ]] || wait_until_started "$new"
    done
  done
}

wait_until_started() {
  for _ in $(seq 120); do
    if docker logs "$1" 2>&1 | grep gateway_started >/dev/null; then return; fi
    sleep 1
  done
  echo "The new gateway has not started; see: docker logs $1" >&2
  exit 1
}

for service in coordinator coordinator-2 coordinator-3 enrolment sidecar-1 sidecar-2 sidecar-3 worker-1 worker-2 worker-3; do
  if is_running "$service"; then up "$service"; fi
done
if is_running worker; then replace_extra_workers; fi
if is_running gateway-pod; then
  replace_shared_gateways
elif docker compose config --services | grep -x gateway-pod >/dev/null; then
  docker compose rm --stop --force gateway # up to 0.4.0, the gateways held the pod's ports on the host
  up gateway-pod gateway
elif is_running gateway; then
  up gateway
fi
if is_running prometheus; then up gateway-metrics prometheus; fi
