"""Byzantine faults: misbehavior by authenticated cluster members.

The node is otherwise correct, and recovers after `for_s` seconds or a restart.
"""

from sim.faults.base import Fault


class LyingParent(Fault, frozen=True, kw_only=True, tag="lying-parent"):
    """A node corrupts one byte of every piece it serves."""

    node: str
    for_s: float


class TruncatedPiece(Fault, frozen=True, kw_only=True, tag="truncated-piece"):
    """A node sends half of each piece, then closes the connection."""

    node: str
    for_s: float


class WrongLength(Fault, frozen=True, kw_only=True, tag="wrong-length"):
    """A node sends each piece one byte short, in a well-formed frame."""

    node: str
    for_s: float


class LyingHave(Fault, frozen=True, kw_only=True, tag="lying-have"):
    """A node claims to have every piece, then refuses every second request."""

    node: str
    for_s: float


class MutePeer(Fault, frozen=True, kw_only=True, tag="mute-peer"):
    """A node accepts piece channels but never responds."""

    node: str
    for_s: float


class EndlessPromise(Fault, frozen=True, kw_only=True, tag="endless-promise"):
    """A node reports every piece request as queued and never serves it."""

    node: str
    for_s: float


class GarbageFrames(Fault, frozen=True, kw_only=True, tag="garbage-frames"):
    """A node completes a handshake with `victim`, then sends invalid WebSocket frames."""

    node: str
    victim: str


class CborBomb(Fault, frozen=True, kw_only=True, tag="cbor-bomb"):
    """A node sends `victim` malicious CBOR: deep nesting, huge lengths, tags, duplicate keys."""

    node: str
    victim: str


class OversizedMessage(Fault, frozen=True, kw_only=True, tag="oversized-message"):
    """A node sends `victim` a message that exceeds the size limit."""

    node: str
    victim: str


class BadSignature(Fault, frozen=True, kw_only=True, tag="bad-signature"):
    """A node gossips a tampered record of `victim` and forges an accusation from a third node."""

    node: str
    victim: str


class ForgedSuspicion(Fault, frozen=True, kw_only=True, tag="forged-suspicion"):
    """A node falsely declares `victim` dead, once a second, `times` times."""

    node: str
    victim: str
    times: int = 5


class ForgedIncarnation(Fault, frozen=True, kw_only=True, tag="forged-incarnation"):
    """A node uses far-future incarnation numbers in its own record and to accuse `victim`."""

    node: str
    victim: str


class FalseWitnesses(Fault, frozen=True, kw_only=True, tag="false-witnesses"):
    """A node forges two other nodes' accusations of `victim`, then replays stale genuine ones."""

    node: str
    victim: str


class MintedKeys(Fault, frozen=True, kw_only=True, tag="minted-keys"):
    """A Sybil attack: a node generates `keys` identities that all declare `victim` dead."""

    node: str
    victim: str
    keys: int = 5


class RivalManifest(Fault, frozen=True, kw_only=True, tag="rival-manifest"):
    """A node publishes a competing manifest for `cid`, in the current and the next generation."""

    node: str
    cid: str


class ForgedDeletion(Fault, frozen=True, kw_only=True, tag="forged-deletion"):
    """A peer deletes another publisher's task, naming the genuine manifest and a re-signed one."""

    node: str
    cid: str


class ForgedPolicy(Fault, frozen=True, kw_only=True, tag="forged-policy"):
    """A node distributes a cluster policy signed with its own key."""

    node: str


class ExtremeValues(Fault, frozen=True, kw_only=True, tag="extreme-values"):
    """An attacker adds `keys` peers, each of which fuzzes a fraction `share` of its messages.

    Fuzzing makes one field of the message zero, negative, huge, NaN, empty or too long.
    """

    keys: int
    share: float
    for_s: float


ByzantineFault = (
    LyingParent
    | TruncatedPiece
    | WrongLength
    | LyingHave
    | MutePeer
    | EndlessPromise
    | GarbageFrames
    | CborBomb
    | OversizedMessage
    | BadSignature
    | ForgedSuspicion
    | ForgedIncarnation
    | FalseWitnesses
    | MintedKeys
    | RivalManifest
    | ForgedDeletion
    | ForgedPolicy
    | ExtremeValues
)
