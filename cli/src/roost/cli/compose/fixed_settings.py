"""The variables that the Compose files set themselves, so that `.env` cannot, each with what to do instead."""

from collections.abc import Mapping
from typing import Final

_SECURE: Final = "for TLS and tokens, set COMPOSE_FILE=docker-compose.secure.yml"
_NAMED: Final = "the containers find each other by their names"
_IN_VOLUME: Final = "the files are in a Docker volume"
_OWN_PORT: Final = "the containers' own ports are fixed"
_REPLICATED: Final = "for several coordinators and gateways, set COMPOSE_FILE=docker-compose.replicated.yml"

_OF_EVERY_SERVICE: Final = {
    "HOST": "to open the APIs to other machines, set ROOST_LISTEN",
    "METRICS_HOST": "metrics and consoles are published only on 127.0.0.1",
    "INSECURE": "to let a container of yours manage the cluster, give it `networks: [default, cluster]`",
    "OWNER_ONLY": "to limit who may call the cluster, set ROOST_REQUIRE_KEYS=true",
    **dict.fromkeys(("METRICS_TLS", "TLS_AUTHORITY", "TLS_CERTIFICATE", "TLS_KEY", "TOKENS", "TRUST_DOMAIN"), _SECURE),
}
_BY_PREFIX: Final = {
    "ROOST_COORDINATOR_": {
        **_OF_EVERY_SERVICE,
        "PORT": "set ROOST_PORT",
        "METRICS_PORT": "set ROOST_CONSOLE_PORT",
        "KUBERNETES_LEASE": _REPLICATED,
        "STATE_DIR": _IN_VOLUME,
    },
    "ROOST_GATEWAY_": {
        **_OF_EVERY_SERVICE,
        **dict.fromkeys(("CLUSTER_AUTHORITY", "CLUSTER_CERTIFICATE", "CLUSTER_KEY", "CLUSTER_TOKEN_FILE"), _SECURE),
        "PORT": "set ROOST_GRPC_PORT",
        "HTTP_PORT": "set ROOST_HTTP_PORT",
        "METRICS_PORT": "set ROOST_GATEWAY_CONSOLE_PORT",
        "METRICS_TOKEN_FILE": "the token is in state/metrics.token in the gateway's container",
        "CLUSTER": _NAMED,
        "SHARE_PORTS": _REPLICATED,
        "STATE_DIR": _IN_VOLUME,
    },
    "ROOST_GOSSIP_": {
        **_OF_EVERY_SERVICE,
        **dict.fromkeys(("ADVERTISE", "GRPC_PEER_ADDRESS", "NODE_ID", "SEEDS"), _NAMED),
        **dict.fromkeys(("KEY_FILE", "PEER_TLS_AUTHORITY"), _SECURE),
        **dict.fromkeys(("METRICS_PORT", "PORT"), _OWN_PORT),
        "GRPC_PORT": "set ROOST_SIDECAR_1_PORT, and likewise for the others",
        "GRPC_ADVERTISE": "set ROOST_ADVERTISE_HOST",
    },
    "ROOST_WORKER_": {
        **_OF_EVERY_SERVICE,
        **dict.fromkeys(("COORDINATOR_HOST", "COORDINATOR_PORT", "PEER_ADDRESS", "SIDECAR"), _NAMED),
        **dict.fromkeys(("COORDINATOR_TLS_AUTHORITY", "SIDECAR_TLS_AUTHORITY", "TOKEN_FILE"), _SECURE),
        "PORT": "set ROOST_WORKER_1_PORT, and likewise for the others",
        "METRICS_PORT": _OWN_PORT,
        "ADVERTISE": "set ROOST_ADVERTISE_HOST",
        "NODE_ID": "each worker needs its own name; ROOST_NODE_ID names that of a joined machine",
        "FURTHER_COORDINATORS": _REPLICATED,
        "STATE_DIR": _IN_VOLUME,
    },
    "ROOST_": {
        **dict.fromkeys(("COORDINATOR", "PEER_NETWORK"), _NAMED),
        **dict.fromkeys(("TLS_AUTHORITY", "TLS_CERTIFICATE", "TLS_KEY", "TOKEN_FILE"), _SECURE),
        **dict.fromkeys(("CLUSTER_DIR", "NODE_DIR"), _IN_VOLUME),
        "MODELS_DIR": "downloads are in a Docker volume; for a folder of your own models, set ROOST_MODELS_FOLDER",
        "JOIN_TOKEN": "set ROOST_JOIN to the whole line that `roost join-token create` prints",
        "PUBLISHED_ON": "set ROOST_LISTEN",
        "TRUSTED_NETWORK": "to trust a container of yours, give it `networks: [default, cluster]`",
    },
}
FIXED_SETTINGS: Final[Mapping[str, str]] = frozendict(
    {prefix + name: remedy for prefix, remedies in _BY_PREFIX.items() for name, remedy in remedies.items()}
)
