#!/bin/sh
# Prints the cluster's addresses and device. Compose starts it once the gateway and a worker are healthy, and the download has ended.
set -eu
trap 'exit 0' TERM
from_cluster=$(timeout 90 python -m roost.cli.compose.ready) || from_cluster="Device: unknown, because the cluster's state could not be read."
scheme=${SCHEME:-http}
host=${ROOST_LISTEN:-127.0.0.1}
note=""
if [ "$host" = 0.0.0.0 ]; then
  host=127.0.0.1
  note=", and this machine's other addresses"
fi
console=$scheme://127.0.0.1:${ROOST_GATEWAY_CONSOLE_PORT:-9180}/console/
# Docker hides which of the host's accounts is calling, so only this link makes a browser an operator.
if [ -n "${HAS_SIGN_IN_LINK-true}" ] && [ -r /gateways/console.token ]; then console="$console#token=$(cat /gateways/console.token)"; fi

cat <<END
Roost is ready.
  OpenAI API  $scheme://$host:${ROOST_HTTP_PORT:-8080}/v1$note
  gRPC        $host:${ROOST_GRPC_PORT:-9080}$note
  Console     $console
  Grafana     http://127.0.0.1:${ROOST_GRAFANA_PORT:-3000}
  Prometheus  http://127.0.0.1:${ROOST_PROMETHEUS_PORT:-9090}
  Models      docker compose exec gateway roost models
$from_cluster
END

if [ -n "${HAS_BUILTIN_MODEL-true}" ] && ! ls "$ROOST_MODELS_DIR"/fetched-*/SmolLM2-135M-Instruct.gguf >/dev/null 2>&1; then
  echo "Warning: the built-in model could not be downloaded, so only your own will answer. See: docker compose logs prepare-models"
fi

# The containers run as other users than the clone's owner.
if [ -n "$(find /deploy/prometheus /deploy/grafana /deploy/docker/workers ! -readable 2>&1)" ]; then
  echo "Warning: Prometheus and Grafana cannot read their settings, and so cannot start. Run: chmod -R a+rX deploy"
fi
if [ -n "$(find /my-models \( -type d -o -iname '*.gguf' \) ! -readable -print -quit 2>/dev/null)" ]; then
  echo "Warning: the workers cannot read all of your folder of models. Run chmod -R a+rX on it."
fi
case ${CATALOGUE:-} in
*.toml)
  [ "$CATALOGUE" != /etc/roost/models.toml ] || [ -e "$CATALOGUE" ] || CATALOGUE=/catalogue/models.toml
  if [ -n "$(find /my-models -iname '*.gguf' -print -quit 2>/dev/null)" ] && ! grep -qs 'my-models' "$CATALOGUE"; then
    echo 'Note: to serve the GGUF files in your folder too, start your catalogue with: folders = ["/my-models"]'
  fi
  ;;
esac

case $(echo "$KEYS" | tr '[:upper:]' '[:lower:]') in
"" | 0 | f | false | n | no | off)
  [ "${ROOST_LISTEN:-127.0.0.1}" = 127.0.0.1 ] || echo "Warning: ROOST_REQUIRE_KEYS is off, so other machines need no key."
  ;;
*)
  if [ -n "${HAS_DATABASE-true}" ]; then
    echo "Callers need a key: docker compose exec gateway roost api-keys create NAME"
  else
    echo "Warning: callers need a key, but this cluster has no database to make one in. See docs/deploy/compose.md."
  fi
  ;;
esac

if getent hosts alertmanager >/dev/null; then
  echo "Alertmanager is at http://127.0.0.1:${ROOST_ALERTMANAGER_PORT:-9093}"
fi &

# check-settings writes this file at every `up`, also if this container keeps running. `up --wait` treats an exit as a failure.
tail -n +1 -F /notes/warnings 2>/dev/null &
touch /tmp/announced
sleep infinity &
wait
