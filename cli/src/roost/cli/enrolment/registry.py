"""A cluster's join tokens and joined machines, and the rules for who may get which certificate. Does no IO; times are Unix seconds."""

import hmac
from collections.abc import Collection
from typing import Final

from pydantic import BaseModel, Field

from roost.cli.certificates import utc_text
from roost.cli.enrolment.errors import (
    AddressNotAllowed,
    ClusterFull,
    JoinTokenExpired,
    JoinTokenRevoked,
    JoinTokenUnknown,
    NodeNameTaken,
)
from roost.cli.enrolment.hosts import is_local_only
from roost.cli.enrolment.join_token import JoinToken, secret_hash
from roost.cluster.errors import InvalidField
from roost.cluster.reach import NO_ADDRESS

MAX_NODES: Final = 4096
MAX_JOIN_TOKENS: Final = 4096
KEEP_EXPIRED_S: Final = 30 * 86400  # an expired token is reported as expired for this long, then as unknown
_NEW_TOKEN_HINT: Final = "run `roost join-token create` on the first machine"  # noqa: S105 - not a secret


class StoredJoinToken(BaseModel):
    """A join token as the cluster keeps it, with a hash instead of the secret."""

    secret_sha256: str
    expires_at: float
    is_revoked: bool = False

    def status(self, now: float) -> str:
        """Return "valid", "expired" or "revoked"."""
        if self.is_revoked:
            return "revoked"
        return "expired" if now >= self.expires_at else "valid"


class JoinedNode(BaseModel):
    """A machine that has joined the cluster. `source` is the IP address of its last request. `expires_at` is its certificate's expiry.

    `server` is the host at which it reaches the first machine, or empty if it is too old to say. `former_token_ids` are the other
    tokens with which it has joined. `cutoff` is its name's entry in the list of revoked certificates when it joined.
    """

    public_key: str
    hosts: tuple[str, ...]
    source: str
    token_id: str
    expires_at: float
    server: str = ""
    former_token_ids: tuple[str, ...] = ()
    cutoff: int = 0


class NodeRegistry(BaseModel):
    """The join tokens by ID, and the joined machines by name. `key_ctime_ns` is that of the CA's key at the last start, or 0."""

    tokens: dict[str, StoredJoinToken] = Field(default_factory=dict)
    nodes: dict[str, JoinedNode] = Field(default_factory=dict)
    key_ctime_ns: int = 0

    def add_token(self, token: JoinToken, now: float, ttl_s: float) -> None:
        """Store a join token, and drop those that expired long ago. Raises InvalidField if there are too many tokens."""
        self.tokens = {key: each for key, each in self.tokens.items() if now < each.expires_at + KEEP_EXPIRED_S}
        if len(self.tokens) >= MAX_JOIN_TOKENS:
            self.tokens = {key: each for key, each in self.tokens.items() if each.status(now) == "valid"}
        if len(self.tokens) >= MAX_JOIN_TOKENS:
            raise InvalidField("token", f"{MAX_JOIN_TOKENS} join tokens are valid; revoke some, or use one for several machines")
        self.tokens[token.id] = StoredJoinToken(secret_sha256=secret_hash(token.secret), expires_at=now + ttl_s)

    def check_token(self, token_id: str, secret: str, now: float) -> None:
        """Raise EnrolmentRejected unless the join token is valid. Only a caller with the right secret learns the token's status."""
        stored = self.tokens.get(token_id)
        if stored is None or not hmac.compare_digest(stored.secret_sha256, secret_hash(secret)):
            raise JoinTokenUnknown(f"this cluster does not know the join token {token_id}; {_NEW_TOKEN_HINT}")
        if stored.is_revoked:
            raise JoinTokenRevoked(f"the join token {token_id} was revoked; {_NEW_TOKEN_HINT}")
        if now >= stored.expires_at:
            raise JoinTokenExpired(f"the join token {token_id} expired at {utc_text(stored.expires_at)}; {_NEW_TOKEN_HINT}")

    def admit(self, name: str, node: JoinedNode, *, first_name: str, first_hosts: Collection[str]) -> None:
        """Register a machine as a cluster member, or update its record. Raises EnrolmentRejected if its name or address is taken.

        `first_name` and `first_hosts` are the name and addresses of the machine that runs `roost init`, which no other machine may use.
        """
        known = self.nodes.get(name)
        if name == first_name:
            raise NodeNameTaken(f"{name} is the name of the first machine; choose another with --node-id")
        if known is not None and known.public_key != node.public_key:
            raise NodeNameTaken(f"another machine has joined as {name}; choose another --node-id, or run `roost nodes remove {name}`")
        if known is None and len(self.nodes) >= MAX_NODES:
            raise ClusterFull(f"{MAX_NODES} machines have joined; remove unused ones with `roost nodes remove`")
        for host in node.hosts:
            if host in first_hosts:
                raise AddressNotAllowed(f"{host} belongs to the first machine; to run a worker there, use `roost init --worker`")
            if is_local_only(host) and not is_local_only(node.source):
                raise AddressNotAllowed(f"{host} is a loopback address; give one that other machines reach with --advertise")
            if host != NO_ADDRESS and (known is None or host not in known.hosts):
                self._check_host_is_free(host, node.source)
        if known is not None:
            used = {known.token_id, *known.former_token_ids} & self.tokens.keys()
            node = node.model_copy(update={"former_token_ids": tuple(sorted(used - {node.token_id}))})
        self.nodes[name] = node

    def remove(self, name: str, now: float) -> list[str]:
        """Remove a machine, and revoke the join tokens that it has used. Return the IDs of those that were valid. Raises InvalidField."""
        node = self.nodes.pop(name, None)
        if node is None:
            raise InvalidField("name", f"no machine has joined as {name[:80]!r}; see `roost nodes list`")
        used = (node.token_id, *node.former_token_ids)
        valid = [key for key in used if key in self.tokens and self.tokens[key].status(now) == "valid"]
        for key in valid:
            self.tokens[key].is_revoked = True
        return valid

    def users_of(self, host: str) -> list[str]:
        """Return the machines that reach the first machine at `host`, or may."""
        return [name for name, node in self.nodes.items() if node.server in (host, "")]

    def _check_host_is_free(self, host: str, source: str) -> None:
        """Raise AddressNotAllowed if a joining machine requests a certificate for another machine's host name or address."""
        for name, other in self.nodes.items():
            if host in other.hosts and source not in (host, other.source):  # allows a reused DHCP address, or 2 workers on one machine
                raise AddressNotAllowed(f"{host} belongs to {name}; choose another with --advertise, or run `roost nodes remove {name}`")
