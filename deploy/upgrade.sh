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

is_defined() {
  docker compose config --services | grep -x "$1" >/dev/null
}

up_if_running() {
  local service
  for service in "$@"; do
    if is_running "$service"; then up "$service"; fi
  done
}

# Have a worker load replacements for its replicas when it stops, and record them for its successor.
announce_rollout() {
  local container
  for container in "$@"; do docker exec "$container" touch /tmp/roost-rollout || true; done
}

# Wait for the health service roost.Ready, which Kubernetes' probes use too.
wait_until_ready() {
  local container address said has_explained=false
  for container in "$@"; do
    address=$(docker inspect --format '{{range .Config.Healthcheck.Test}}{{println .}}{{end}}' "$container" | grep -m1 ':[0-9]*$') || continue
    until said=$(docker exec "$container" python -m roost.service.healthcheck "$address" --service roost.Ready) || [[ $said != *NOT_SERVING* ]]; do
      if docker logs "$container" 2>&1 | grep rollout_blocked >&2; then
        echo "The upgrade has stopped, because a model that worked now fails. Correct that, and run this again." >&2
        exit 1
      fi
      $has_explained || echo "Waiting until $(docker inspect --format '{{.Name}}' "$container") has its models or keys."
      has_explained=true
      sleep 2
    done
  done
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
  local old
  for old in "$@"; do
    announce_rollout "$old"
    remove "$old"
  done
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
      [[ " $* " == *" $new "* ]] || { wait_until_started "$new" && wait_until_ready "$new"; }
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

# A cluster that was started with -f must not be replaced by the default one, which has no TLS.
use_files_of_running_cluster() {
  local container label=com.docker.compose.project
  container=$(docker compose ps --quiet worker-1)
  [ -n "$container" ] || { echo "No cluster is running. For a joined machine, set COMPOSE_FILE=docker-compose.join.yml." >&2; exit 1; }
  if ! [ "$(docker inspect --format "{{index .Config.Labels \"$label.working_dir\"}}" "$container")" -ef . ]; then
    echo "The cluster was started in another folder. Set COMPOSE_FILE to its files, such as docker-compose.yml." >&2
    exit 1
  fi
  COMPOSE_FILE=$(docker inspect --format "{{index .Config.Labels \"$label.config_files\"}}" "$container")
  export COMPOSE_FILE COMPOSE_PATH_SEPARATOR=,
}

# The services reject containers of 0.6.0 that are not on their private network.
is_changing_networks() {
  docker inspect "$(docker compose ps --quiet worker-1)" | grep "ROOST_WORKER_INSECURE=true" >/dev/null
}

[ -n "${COMPOSE_FILE:-}" ] || use_files_of_running_cluster
if is_changing_networks; then
  echo "The services move to another network, so they all restart at once."
  # A plain `up` would remove the extra workers, and leave Alertmanager where Prometheus cannot reach it.
  command=(docker compose)
  if is_running alertmanager; then command+=(--profile alert); fi
  command+=(up --detach --wait --no-build)
  if is_running worker; then command+=(--scale "worker=$(docker compose ps --quiet worker | grep -c .)"); fi
  exec "${command[@]}"
fi
if is_defined certificates; then docker compose up --no-deps --exit-code-from certificates certificates; fi
up_if_running coordinator coordinator-2 coordinator-3 enrolment renewal
# Gateways come before workers, since a gateway of 0.6.0 makes a call that newer workers lack.
if is_running gateway-pod; then
  replace_shared_gateways
else
  up_if_running gateway
fi
for number in 1 2 3; do
  if is_running "pod-$number" && is_running "worker-$number"; then
    announce_rollout "$(docker compose ps --quiet "worker-$number")"
    docker compose stop "worker-$number" "sidecar-$number" # they need the pod's network to drain
    up "pod-$number" "sidecar-$number" "worker-$number"
    wait_until_ready "$(docker compose ps --quiet "worker-$number")"
  else
    up_if_running "sidecar-$number"
  fi
done
for service in worker-1 worker-2 worker-3; do
  is_running "$service" || continue
  old=$(docker compose ps --quiet "$service")
  announce_rollout "$old"
  up "$service"
  docker exec "$old" rm -f /tmp/roost-rollout 2>/dev/null || true # it was up to date
  wait_until_ready "$(docker compose ps --quiet "$service")"
done
if is_running worker; then replace_extra_workers; fi
if is_running prometheus; then up gateway-metrics prometheus; fi
up_if_running grafana alertmanager
for service in prometheus grafana alertmanager; do
  if is_running "$service"; then up "$service-proxy"; fi
done
