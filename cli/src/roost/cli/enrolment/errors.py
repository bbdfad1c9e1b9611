"""The reasons why a machine cannot join a cluster or renew its certificate. Each `reason` appears in the CLI and the audit log."""

from roost.cluster.errors import RoostError


class EnrolmentRejected(RoostError):
    """Base class of the errors with which a cluster refuses a machine's certificate request. Also used for malformed requests."""

    reason = "BAD_REQUEST"


class WrongCluster(EnrolmentRejected):
    """The server belongs to another cluster: its CA differs from the CA that the joining machine expects."""

    reason = "WRONG_CLUSTER"


class JoinTokenUnknown(EnrolmentRejected):
    """The cluster has no join token with this ID and secret."""

    reason = "TOKEN_UNKNOWN"


class JoinTokenExpired(EnrolmentRejected):
    """The join token's lifetime has ended."""

    reason = "TOKEN_EXPIRED"


class JoinTokenRevoked(EnrolmentRejected):
    """An operator has revoked the join token."""

    reason = "TOKEN_REVOKED"


class NodeNameTaken(EnrolmentRejected):
    """Another machine has joined under the requested name."""

    reason = "NAME_TAKEN"


class AddressNotAllowed(EnrolmentRejected):
    """A certificate for the requested address would let the joining machine impersonate another server."""

    reason = "ADDRESS_NOT_ALLOWED"


class NotAMember(EnrolmentRejected):
    """A certificate renewal was denied: the machine never joined, was removed, or signed with the wrong key."""

    reason = "NOT_A_MEMBER"


class ClusterFull(EnrolmentRejected):
    """The list of joined machines has reached its limit."""

    reason = "CLUSTER_FULL"


class EnrolmentUnreachable(RoostError):
    """No usable response came from the enrolment server, the HTTPS port of `roost init`. A later attempt may succeed."""

    reason = "UNREACHABLE"


def rejection_for(reason: str, message: str) -> EnrolmentRejected:
    """Rebuild the exception from the reason code and message in the enrolment server's response."""
    return next((kind for kind in EnrolmentRejected.__subclasses__() if kind.reason == reason), EnrolmentRejected)(message)
