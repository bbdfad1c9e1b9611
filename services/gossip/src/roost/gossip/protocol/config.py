"""The gossip protocol's parameters, with units and reasons for the defaults.

`SwimParameters` follow HashiCorp memberlist's LAN profile. `StateParameters` are specific to Roost. `Bounds` limit memory use.
"""

from dataclasses import dataclass, field

Address = tuple[str, int]  # an IP address and a port; a seed may have a DNS name, which the driver resolves at each attempt

MAX_EPOCH = 2**63 - 1


@dataclass(frozen=True, slots=True, kw_only=True)
class SwimParameters:
    """Parameters of SWIM failure detection and membership broadcasts."""

    probe_interval_s: float = 1.0
    probe_timeout_s: float = 0.5
    indirect_probes: int = 3
    nack_share: float = 0.8  # fraction of the probe timeout after which a helper sends a nack, so that it arrives in time
    suspicion_alpha: int = 4
    suspicion_beta: int = 6
    retransmit_lambda: int = 4
    gossip_interval_s: float = 0.2
    gossip_fanout: int = 3
    gossip_to_the_dead_s: float = 30.0
    push_pull_interval_s: float = 30.0
    push_pull_threshold: int = 32  # above this many members, the push/pull interval grows
    max_health_score: int = 7
    late_s: float = 0.2  # a timer this late means this process stalled, so no member is suspected for it
    stream_timeout_s: float = 10.0
    join_retry_s: float = 1.0  # doubles up to max_join_retry_s
    max_join_retry_s: float = 30.0
    reseed_interval_s: float = 60.0  # lets partitioned groups that share a seed merge without an operator
    reseed_dead_s: float = 5.0  # while a member is dead, the whole cluster contacts a seed this often, in case it was replaced
    reconnect_interval_s: float = 30.0
    prune_dead_after_s: float = 3600.0  # matches how long the coordinator keeps dead workers
    prune_left_after_s: float = 60.0
    tombstone_s: float = 86_400.0
    leave_linger_s: float = 1.0  # 5 gossip rounds, so that the leave message is sent before the process exits
    is_lifeguard_enabled: bool = True  # disabled only to measure its benefit
    probes_on_missed_digest: bool = True  # immediately probe a member that does not respond to a digest

    def __post_init__(self) -> None:
        if not 0 < self.probe_timeout_s < self.probe_interval_s:
            raise ValueError("probe_timeout_s must be more than 0 and less than probe_interval_s")
        if self.suspicion_alpha < 1 or self.suspicion_beta < 1 or self.retransmit_lambda < 1:
            raise ValueError("suspicion_alpha, suspicion_beta and retransmit_lambda must be 1 or more")
        if min(self.gossip_interval_s, self.push_pull_interval_s, self.reconnect_interval_s) <= 0:
            raise ValueError("intervals must be more than 0 s")


LAN = SwimParameters()
SERVING = SwimParameters(probe_interval_s=0.5, probe_timeout_s=0.25)


@dataclass(frozen=True, slots=True, kw_only=True)
class StateParameters:
    """Parameters for replicating worker state."""

    is_enabled: bool = True
    interval_s: float = 0.2
    max_interval_s: float = 1.0  # upper limit when the bandwidth budget lengthens the interval
    fanout: int = 2
    bytes_per_s: float = 24_000.0  # budget for all datagrams that this node sends
    digest_timeout_s: float = 0.1  # probe a member after this long without a digest response; a false alarm costs one ping
    min_push_fanout: int = 6  # minimum number of members that a new local record is pushed to, at 80 bytes each
    full_push_members: int = 20  # up to this cluster size, push to every member while the budget allows
    push_records: int = 90  # records pushed per round when the full digest does not fit in a packet
    sampled_members: int = 150
    min_publish_s: float = 0.05  # minimum average gap between load records; matches the worker's report interval
    publish_s_per_member: float = 0.005  # limits each member to receiving 200 records per second, up to 100 members
    max_publish_s: float = 0.5  # in larger clusters, rounds carry the freshest records
    publish_ahead_s: float = 0.3  # burst allowance; changes come in pairs, as one request ends and the next starts
    heartbeat_s: float = 5.0  # republish an unchanged load this often
    tombstone_s: float = 120.0  # 4 push/pull rounds; a member that was away for longer fetches the complete state
    membership_reserve_bytes: int = 140  # reserved in every state packet for 4 membership broadcasts
    clock_window_s: float = 300.0  # the minimum observed delay expires after this long, to allow for clock drift

    def publish_gap_s(self, members: int) -> float:
        """Return the minimum seconds between a node's updates on how busy its worker is. Smaller clusters can afford more updates."""
        return max(self.min_publish_s, min(self.max_publish_s, self.publish_s_per_member * members))

    def push_fanout(self, members: int) -> int:
        """Return how many peers to send each state update to: all in a small cluster, and fewer as the cluster grows."""
        return max(self.min_push_fanout, self.full_push_members**2 // max(1, members))


@dataclass(frozen=True, slots=True, kw_only=True)
class Bounds:
    """Size limits on a gossip node's packets, tables and queues, so that peers cannot exhaust its memory."""

    datagram_bytes: int = 1_400  # avoids fragmentation at Ethernet's MTU of 1,500
    stream_bytes: int = 4 * 2**20
    members: int = 5_000  # 5 times the largest simulated cluster
    tombstones: int = 10_000
    rumours: int = 4_096
    relays: int = 1_024
    outbox_frames: int = 8_192
    events: int = 10_000
    streams: int = 64
    conflicts: int = 256


@dataclass(frozen=True, slots=True, kw_only=True)
class Config:
    """One node's identity and parameters. `epoch` must increase with each restart; wall-clock milliseconds at startup work."""

    name: str
    address: Address
    epoch: int
    swim: SwimParameters = LAN
    state: StateParameters = field(default_factory=StateParameters)
    bounds: Bounds = field(default_factory=Bounds)

    def __post_init__(self) -> None:
        if not 1 <= len(self.name) <= 64:
            raise ValueError("name must have 1-64 characters")
        if not 1 <= self.epoch <= MAX_EPOCH:
            raise ValueError("epoch must be 1 to 2**63 - 1")
