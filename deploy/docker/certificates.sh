#!/bin/sh
# Writes each service's certificate and key to its own volume for docker-compose.secure.yml, and user credentials to /issued/user.
# The first run creates the CA, the gossip key and the tokens. Every run renews the certificates, which running services reload
# without a restart.
set -eu
umask 077
authority=/issued/authority

hand_over() { # VOLUME FILE AS; replaces the file atomically, because a service may be reading it
  cp "$authority/$2" "/issued/$1/.$3"
  [ "$1" != prometheus ] || chmod 0644 "/issued/$1/.$3" # its image runs as another user; no other service mounts this volume
  mv "/issued/$1/.$3" "/issued/$1/$3"
}

sign() { # VOLUME ROLE NAME [HOST]; a server also gets the name at which other machines reach it
  hosts=${4:+--host=$4}
  [ -z "$hosts" ] || [ -z "${ROOST_ADVERTISE_HOST:-}" ] || hosts="$hosts --host=$ROOST_ADVERTISE_HOST"
  # shellcheck disable=SC2086  # split into one flag per host
  pem=$(roost certs add "$authority" "$2" "$3" $hosts)
  name=$(basename "$pem" .pem)
  hand_over "$1" authority.pem authority.pem
  [ ! -e "$authority/authority.revoked" ] || hand_over "$1" authority.revoked authority.revoked
  hand_over "$1" "$name.key" own.key
  hand_over "$1" "$name.pem" own.pem
}

once() { # FILE COMMAND...: write the command's output to FILE unless it exists
  file=$authority/$1
  shift
  if [ ! -s "$file" ]; then
    "$@" >"$file.new"
    mv "$file.new" "$file"
  fi
}

[ -s "$authority/authority.pem" ] || roost certs init "$authority" >/dev/null
once gossip.keys roost keys generate
once client.token roost token client client --file "$authority/tokens"
once load.token roost token client load --file "$authority/tokens"
once prometheus.token roost token monitor prometheus --file "$authority/tokens"

sign coordinator coordinator coordinator coordinator
sign gateway gateway gateway gateway
hand_over load authority.pem authority.pem
hand_over load load.token token
chmod 0755 /issued/prometheus
sign prometheus monitor prometheus
hand_over prometheus prometheus.token token
for number in 1 2 3; do
  sign "worker-$number" worker "worker-$number" "worker-$number"
  sign "sidecar-$number" sidecar "worker-$number" "sidecar-$number"
  hand_over "sidecar-$number" gossip.keys gossip.keys
done
for who in coordinator gateway; do hand_over "$who" tokens tokens; done

for who in client operator; do
  roost certs add "$authority" "$who" "$who" >/dev/null
  for file in "$who.pem" "$who.key" "$who.token"; do hand_over user "$file" "$file"; done
done
hand_over user authority.pem authority.pem
