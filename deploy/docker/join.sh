#!/bin/sh
# Joins the cluster in ROOST_JOIN, unless this machine has already joined with the same settings. So the token may expire in .env.
set -euf
line=${ROOST_JOIN:-}
stamp=$ROOST_NODE_DIR/compose-settings
identity="1 $NAME $ADDRESS" # the stamp's version comes first
digest=$(echo "$line" | sha256sum)

fail() {
  echo "$1" >&2
  exit 2
}

if grep -qsxF "$identity" "$stamp" && { [ -z "$line" ] || grep -qxF "$digest" "$stamp"; }; then
  echo "This machine has already joined${NAME:+, as $NAME}."
  exit
fi
# shellcheck disable=SC2086  # split into the address and the token
set -- ${line#roost join}
[ $# -eq 2 ] || fail "Set ROOST_JOIN in .env to the line that 'roost join-token create' prints on the first machine."
if [ -e "$stamp" ] && ! flock --nonblock "$ROOST_NODE_DIR/running.lock" true; then
  fail "To join with other settings, first stop the worker: docker compose -f docker-compose.join.yml down"
fi
roost join "$@" --no-start ${NAME:+--node-id "$NAME"} --advertise "$ADDRESS" --advertise "$ALIAS"
printf '%s\n' "$identity" "$digest" >"$stamp"
