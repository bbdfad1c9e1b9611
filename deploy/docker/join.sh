#!/bin/sh
# Joins the cluster in ROOST_JOIN, unless this machine has already joined with the same settings. So the token may expire in .env.
set -euf
line=${ROOST_JOIN:-}
stamp=$ROOST_NODE_DIR/compose-settings
settings="1 $(echo "$line $NAME $ADDRESS" | sha256sum)" # the stamp's version comes first

if [ -s "$stamp" ] && { [ -z "$line" ] || [ "$(cat "$stamp")" = "$settings" ]; }; then
  set --
else
  # shellcheck disable=SC2086  # split into the address and the token
  set -- ${line#roost join}
  if [ $# -ne 2 ]; then
    echo "Set ROOST_JOIN in .env to the line that 'roost join-token create' prints on the first machine." >&2
    exit 2
  fi
fi
roost join "$@" --no-start --node-id "$NAME" --advertise "$ADDRESS" --advertise "$ALIAS"
[ $# -eq 0 ] || echo "$settings" >"$stamp"
