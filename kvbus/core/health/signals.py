"""The table of health signals. A new signal gets a row here, and an :class:`Impairment` if it affects the rank.

=========  ====================================  =========================  ==========================  =============
signal     threshold                             duration                   effect                      detector
=========  ====================================  =========================  ==========================  =============
down       the connection is lost                until a new handshake      Requests skip the peer.     the transport
hung       no frame for ``HUNG_TIMEOUTS`` after  until a frame arrives      The link counts as down.    hang_detector
           a probe
silent     no response, or no acknowledgement    until it arrives           ``SILENT``. Requests do     peers
           of a write, for ``silent_after``                                 not wait for the peer.
stopping   the peer announces its stop           until the link goes down   ``STOPPING``                peer_outages
full       a Raft frame reports a full disk      until a frame denies it    ``FULL``                    the CP mode
slow       ``UNANSWERED_PROBES`` or              ``SLOW_SECONDS``           ``SLOW``                    hang_detector
           ``LATE_PROBES``
probation  down, hung or slow without notice     ``PROBATION_SECONDS``      ``PROBATION``, for at       peer_outages
                                                                            most half of the members
crashed    a restart follows such an outage      until the next outage      The link is not blamed.     peer_outages
recovered  a single outage, and no delay for     the rest of the probation  The link can carry a        peer_outages
           ``RECOVERED_SECONDS`` since                                      forwarded write.
congested  data moves over the link, but is      ``CONGESTION_SECONDS``     Timeouts are extended by    the transport
           queued on the way                                                ``delays``.
narrow     slow while congested                  ``NARROW_SECONDS``         Followers depose the peer,  hang_detector
                                                                            but it is not flapping.
=========  ====================================  =========================  ==========================  =============
"""

from enum import Enum, IntEnum

DEFAULT_FAILURE_TIMEOUT_MS, MAX_FAILURE_TIMEOUT_MS = 1000, 20_000
"""The range of ``failure_timeout_ms``. A socket's TTL is up to three times as long, and libzmq overflows above 65 s."""
HUNG_TIMEOUTS = 1.75
"""The multiple of the failure timeout after which a peer is hung."""
UNANSWERED_PROBES, LATE_PROBES, RECENT_CHECKS = 3, 4, 8
"""A peer is slow if its probe was unanswered, or late, at this many of the recent checks. Late also includes a lag."""
LAG_SECONDS = 0.1
"""A shorter delay never counts as a lag, because an uneven load or a busy machine causes such delays."""
LAG_FACTOR = 3
"""A node that lags must also exceed this multiple of the delay that the others have at present."""
SLOW_SECONDS = 3.0
"""A peer stays slow for this long, because a saturated link drains as soon as requests avoid it."""
PROBATION_SECONDS = 40.0
"""The length of the first probation, which outlasts the pause between outages that are half a minute apart."""
RECOVERED_SECONDS = 10.0
"""A link that works for this long after a single outage does not flap, although its peer is still on probation."""
CONGESTION_SECONDS = 1.0
NARROW_SECONDS = 40.0
"""A link stays narrow for this long even if it is idle, because new data would fill it again."""


class Impairment(IntEnum):
    """The reasons to prefer another member to a reachable one. Each outweighs all smaller ones together."""

    PROBATION = 1
    SLOW = 2
    FULL = 4
    STOPPING = 8
    SILENT = 16


class Need(Enum):
    """The purposes for which a member is chosen. The value holds the impairments that do not matter."""

    REQUEST = Impairment.FULL
    LEADERSHIP = 0
