"""How a machine gets into a cluster: makes one, or asks a scheduler by a code.

The command line does this before the node starts, with plain sockets.
"""

from __future__ import annotations

import errno
import hashlib
import os
import random
import socket
import ssl
import time
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from typing import Any, TypeVar

from gossipcache.auth.credentials import Credentials
from gossipcache.auth.invites import Code
from gossipcache.auth.trust import (
    CLUSTER_ID_BYTES,
    Cluster,
    Trust,
    read_certificate,
    root_hash,
    root_key,
)
from gossipcache.errors import (
    Busy,
    ClusterMismatch,
    Conflict,
    GossipcacheError,
    IntegrityError,
    NodeUnreachable,
    NotPermitted,
    ProtocolError,
    from_code,
)
from gossipcache.home.directory import Home
from gossipcache.model.ids import Address, NodeId
from gossipcache.protocol.codec import Message, decode, encode
from gossipcache.protocol.messages.enrollment import (
    JOIN_DOMAIN,
    LENGTH_PREFIX_BYTES,
    MAX_ENROLLMENT_MESSAGE_BYTES,
    EnrollmentClaim,
    EnrollmentRequest,
    EnrollmentResponse,
    RootCertificateRequest,
    RootCertificateResponse,
)
from gossipcache.protocol.messages.rpc import HandshakeRefusal
from gossipcache.protocol.policy import MAX_POLICY_BYTES
from gossipcache.protocol.signing import Identity, Signed

TIMEOUT_S = 5.0
MAX_WAIT_S = 60.0
_SHOWN = 3
"""Most addresses in one message."""
ALPN = "gossipcache-join/1"
_MAX_ANSWER_BYTES = MAX_POLICY_BYTES + MAX_ENROLLMENT_MESSAGE_BYTES
M = TypeVar("M", bound=Message)


def admitted(home: Home, code: Code) -> tuple[Credentials, list[str]]:
    """Gets the credentials for the node of `home`, and the addresses of members.

    Raises `NotPermitted` if the scheduler refuses, `NodeUnreachable` if none of the addresses in
    the code answers. If too many machines join at once, waits up to a minute for its turn.
    """
    identity, give_up_at = Identity(home.node_seed()), time.monotonic() + MAX_WAIT_S
    while True:
        failures: dict[Address, OSError | GossipcacheError] = {}
        for address in _all_of(code.addresses):
            try:
                credentials, members = _ask(address, code, identity)
                return credentials, list(members or map(str, code.addresses))
            except (OSError, ProtocolError, ClusterMismatch, Busy, NodeUnreachable) as error:
                failures[address] = error  # Only a scheduler of the cluster can refuse a code.
        is_busy = any(isinstance(error, Busy) for error in failures.values())
        if not is_busy or time.monotonic() > give_up_at:
            break
        time.sleep(random.uniform(0.5, 2.0))
    others = [each for each in failures.values() if isinstance(each, ClusterMismatch)]
    if others and len(others) == len(failures):
        raise others[0]
    reasons = [f"{address}: {_told(error)}" for address, error in failures.items()]
    more = [f"and {len(reasons) - _SHOWN} more"] if len(reasons) > _SHOWN else []
    raise NodeUnreachable(
        f"no scheduler of the cluster answers ({'; '.join(reasons[:_SHOWN] + more)})",
        "check that a node runs there, and that the firewall lets its port through (TCP and UDP)",
    )


def join_first(home: Home, invite: Code) -> list[str]:
    """Joins a cluster before the node of `home` starts. Returns the addresses of members.

    A home that is in this cluster already needs the code no more. But another code than the last
    one may be there since the signing key was replaced while the node was away. So it is tried."""
    home.check_host()
    present = present_credentials(home, invite)
    if present is not None and present.code == _name_of(invite):
        return []
    try:
        credentials, seeds = admitted(home, invite)
    except GossipcacheError:
        if present is None:
            raise
        return []
    if present is not None:
        node = Identity(home.node_seed()).node_id
        if is_covered(credentials, present, node):
            credentials = present._replace(code=credentials.code)
    home.write_cluster(credentials)
    home.write_seeds(seeds)
    return seeds


def _name_of(code: Code) -> bytes:
    return hashlib.sha256(code.token).digest()[:8]


def present_credentials(home: Home, invite: Code) -> Credentials | None:
    """Those of this home in the cluster of the code. Raises `Conflict` if it is in another one."""
    home.prepare()
    present = home.cluster()
    if present is not None and not invite.root_hash.startswith(present.cluster_id):
        raise Conflict(
            f"the home {home.path} belongs to another cluster",
            f"give another --home, or remove {home.cluster_path} to leave that cluster: what"
            " this machine has published comes along",
        )
    return present


def is_covered(given: Credentials, present: Credentials, node: NodeId) -> bool:
    """Whether the `present` credentials of this `node` still count, with all roles of those that a
    scheduler has just `given`. Then the node has to keep them: they may hold the signing key."""
    trust = Trust(Cluster(given.cluster_id, given.root_key))
    trust.enact(decode(given.signing_keys, Signed), decode(given.policy, Signed))
    try:
        roles = trust.grant(node, frozenset(present.roles), present.admission)
    except NotPermitted:
        return False
    return trust.has_renewed(node) and roles >= set(given.roles)


def _all_of(entrances: Iterable[Address]) -> Iterator[Address]:
    """The addresses that these have now. A name may stand for all nodes of a cluster, and only some
    of them are schedulers."""
    for entrance in entrances:
        try:
            found = socket.getaddrinfo(entrance.host, entrance.port, type=socket.SOCK_STREAM)
        except OSError:
            yield entrance  # The error is told when it is dialled.
        else:
            yield from {Address(str(host), entrance.port): None for *_, (host, *_) in found}


def _ask(address: Address, code: Code, identity: Identity) -> tuple[Credentials, tuple[str, ...]]:
    # The root certificate is no secret, and its hash stands in the code. So the first connection
    # needs no trust. The token goes out on the second one only, to a scheduler that has proved
    # itself by this certificate.
    with _connected(address, None) as stream:
        try:
            root = _call(stream, RootCertificateRequest(), RootCertificateResponse).certificate
            full_hash = root_hash(root)
        except (GossipcacheError, ValueError) as error:
            raise ProtocolError("the node there shows no cluster") from error
    if not full_hash.startswith(code.root_hash):
        raise ClusterMismatch(
            f"the node at {address} belongs to another cluster than the code",
            "get a new code: run `gossipcache cluster invite` on a scheduler",
        )
    with _connected(address, root) as stream:
        _, scheduler = read_certificate(stream.getpeercert(binary_form=True))
        if "scheduler" not in scheduler.roles:
            raise ProtocolError(f"the node at {address} is no scheduler")
        request = EnrollmentClaim(code.token, full_hash)
        signed = identity.sign(JOIN_DOMAIN, encode(request))
        given = _call(stream, EnrollmentRequest(request=signed), EnrollmentResponse)
    credentials = Credentials(
        cluster_id=full_hash[:CLUSTER_ID_BYTES],
        root_key=root_key(root),
        root=root,
        chain=given.chain,
        admission=given.admission,
        signing_keys=encode(given.signing_keys),
        policy=encode(given.policy),
        roles=given.roles,
        code=_name_of(code),
    )
    return credentials, given.members


@contextmanager
def _connected(address: Address, root: str | None) -> Iterator[ssl.SSLSocket]:
    """A connection of a newcomer. With `root`, the other side must be a member of that cluster."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    if root is not None:
        context.verify_mode = ssl.CERT_REQUIRED
        context.load_verify_locations(cadata=root)
    context.set_alpn_protocols([ALPN])
    with (
        socket.create_connection((address.host, address.port), TIMEOUT_S) as raw,
        context.wrap_socket(raw) as stream,
    ):
        yield stream


def _call(stream: ssl.SSLSocket, question: Message, reply: type[M]) -> M:
    data, give_up_at = encode(question), time.monotonic() + TIMEOUT_S
    stream.sendall(len(data).to_bytes(LENGTH_PREFIX_BYTES) + data)
    size = int.from_bytes(_receive(stream, LENGTH_PREFIX_BYTES, give_up_at))
    if size > _MAX_ANSWER_BYTES:
        raise ProtocolError("an answer that is too long")
    kinds: Any = reply | HandshakeRefusal
    answer = decode(_receive(stream, size, give_up_at), kinds, _MAX_ANSWER_BYTES)
    if isinstance(answer, HandshakeRefusal):
        raise from_code(answer.code, answer.message, _NEW_CODE)
    if not isinstance(answer, reply):
        raise IntegrityError("an answer to another question")
    return answer


_NEW_CODE = "get a new code: run `gossipcache cluster invite` on a scheduler"


def _receive(stream: ssl.SSLSocket, size: int, give_up_at: float) -> bytes:
    data = b""
    while len(data) < size:
        if (left_s := give_up_at - time.monotonic()) <= 0:
            raise TimeoutError(errno.ETIMEDOUT, os.strerror(errno.ETIMEDOUT))
        stream.settimeout(left_s)
        more = stream.recv(size - len(data))
        if not more:
            raise ProtocolError("the node closed the connection")
        data += more
    return data


def _told(error: OSError | GossipcacheError) -> str:
    if isinstance(error, GossipcacheError):
        return error.message
    if isinstance(error, ssl.SSLCertVerificationError):
        return "the node there has no certificate of the cluster"
    if isinstance(error, ssl.SSLError):
        return "no node of gossipcache answers there"
    return error.strerror or str(error)
