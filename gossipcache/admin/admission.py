"""Obtain cluster credentials with an invite token or a cluster secret.

The CLI does this before the node starts, so it uses blocking sockets.
"""

import errno
import hashlib
import random
import re
import socket
import ssl
import time
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from itertools import islice
from pathlib import Path
from typing import Any

from gossipcache.auth.credentials import Credentials
from gossipcache.auth.invites import (
    InviteClaims,
    InviteRole,
    InviteToken,
    hash_signing_key,
    sign_invite_claims,
)
from gossipcache.auth.trust import (
    CLUSTER_ID_BYTES,
    FOUNDER_INVITE_ID,
    ClusterIdentity,
    build_credentials,
    create_cluster,
    extract_root_key,
    hash_root_certificate,
    load_trust_store,
    parse_node_certificate,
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
    TimedOut,
    UsageError,
    from_code,
)
from gossipcache.home.directory import Home
from gossipcache.home.identity import ensure_node_key_seed, read_credentials, write_credentials
from gossipcache.home.node_lock import check_not_used_by_other_host
from gossipcache.home.private_files import read_secret_file
from gossipcache.home.saved_addresses import write_invite_hosts, write_seed_addresses
from gossipcache.model.ids import DNS_PREFIX, Address, NodeId, parse_address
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
from gossipcache.protocol.signing import Identity
from gossipcache.system.paths import make_os_error
from gossipcache.system.text import decode_typed_text, strip_quotes

REQUEST_TIMEOUT_S = 5.0
BUSY_RETRY_TIMEOUT_S = 60.0
MAX_REDIRECTS = 8
"""How many schedulers to try that peers have named, in addition to the invite's addresses."""
MIN_SECRET_LENGTH = 32
"""The root certificate is public, so guesses at a cluster secret can be checked offline."""
_MAX_REPORTED_FAILURES = 3
ENROLLMENT_ALPN = "gossipcache-join/1"
_MAX_RESPONSE_BYTES = MAX_POLICY_BYTES + MAX_ENROLLMENT_MESSAGE_BYTES


class _OtherSigningKey(ProtocolError):
    """Either the invite or the scheduler is from before a recovery."""


def request_admission(home: Home, invite: InviteToken) -> tuple[Credentials, list[str]]:
    """Request admission from a scheduler, and return the credentials and some member addresses.

    Retries for up to a minute while the schedulers are busy with other joining nodes.

    Raises:
        NotPermitted: If a scheduler rejects the invite.
        NodeUnreachable: If none of the invite's addresses responds.
        TimedOut: If a scheduler is still busy, or still lacks a quorum, after that minute.
    """
    identity = Identity(ensure_node_key_seed(home))
    deadline = time.monotonic() + BUSY_RETRY_TIMEOUT_S
    while True:
        failures: dict[Address, OSError | GossipcacheError] = {}
        addresses = list(_resolve_addresses(invite.addresses))
        max_attempts = len(addresses) + MAX_REDIRECTS
        for address in islice(addresses, max_attempts):
            try:
                root, schedulers = _fetch_root_certificate(address, invite)
                addresses += [other for other in schedulers if other not in addresses]
                credentials, members = _enroll_at_address(address, root, invite, identity)
            except (OSError, ProtocolError, ClusterMismatch, Busy, NodeUnreachable) as error:
                failures[address] = error  # Only a verified scheduler's rejection is final.
            else:
                write_invite_hosts(home, credentials.cluster_id, invite.addresses)
                return credentials, list(members or map(str, invite.addresses))
        is_busy = any(isinstance(error, Busy) for error in failures.values())
        if not is_busy or time.monotonic() > deadline:
            raise _summarize_failures(failures)
        time.sleep(random.uniform(0.5, 2.0))


def _summarize_failures(failures: dict[Address, OSError | GossipcacheError]) -> GossipcacheError:
    """Return the error to report when no address has admitted us."""
    if any(isinstance(failure, _OtherSigningKey) for failure in failures.values()):
        return NotPermitted(
            "invite token is no longer valid: the cluster has a different signing key",
            _NEW_INVITE_HINT,
        )
    mismatches = [failure for failure in failures.values() if isinstance(failure, ClusterMismatch)]
    if mismatches and len(mismatches) == len(failures):
        return mismatches[0]
    for failure in failures.values():
        if isinstance(failure, Busy):
            return TimedOut(
                f"cannot join the cluster: {failure.message}",
                'run "gossipcache doctor" on a member, do what it suggests, and try again',
            )
    reasons = [f"{address}: {_describe_failure(error)}" for address, error in failures.items()]
    listed = reasons[:_MAX_REPORTED_FAILURES]
    if len(reasons) > len(listed):
        listed.append(f"and {len(reasons) - len(listed)} more")
    return NodeUnreachable(
        f"cannot reach a scheduler: {'; '.join(listed)}",
        "check that a node is running there and that the firewall allows its port (TCP and UDP);"
        " if those machines are gone, create an invite with '--address DNS-NAME:PORT'",
    )


def join_before_start(home: Home, invite: InviteToken) -> list[str]:
    """Join a cluster before the node starts, and return the addresses of some members.

    A node that is already a member does not need an invite. If the token differs from the last one
    used, we try it anyway, because the signing key may have been rotated while the node was
    offline.
    """
    check_not_used_by_other_host(home)
    current = read_credentials_for_invite(home, invite)
    if current is not None and current.code == _fingerprint_invite(invite):
        return []
    try:
        credentials, seeds = request_admission(home, invite)
    except GossipcacheError:
        if current is None:
            raise
        return []
    if current is not None:
        node = Identity(ensure_node_key_seed(home)).node_id
        if can_keep_credentials(credentials, current, node):
            credentials = current._replace(code=credentials.code)
    write_credentials(home, credentials)
    write_seed_addresses(home, seeds)
    return seeds


def join_with_secret(home: Home, secret_path: Path, seeds: Iterable[Address]) -> None:
    """Become a trusted member of the cluster whose keys derive from the secret in a file.

    We request admission from `seeds` first, because a running member knows whether another
    scheduler is needed. If none responds, we issue our own credentials. Any number of nodes may do
    so concurrently, because they all derive the same certificate authority.

    Raises:
        UsageError: The secret is too short, or has quotes or a comment.
        Conflict: The node belongs to another cluster.
    """
    home.prepare()
    secret = _read_cluster_secret(home, secret_path)
    if len(secret) < MIN_SECRET_LENGTH:
        raise UsageError(
            f"invalid cluster secret in {secret_path}: shorter than {MIN_SECRET_LENGTH} characters",
            "replace it with the output of 'openssl rand -hex 32'",
        )
    own, signing_key = _derive_cluster(home, secret)
    claims = InviteClaims(FOUNDER_INVITE_ID, InviteRole.AUTO)
    invite = InviteToken(
        hash_root_certificate(own.root),
        hash_signing_key(signing_key.public_key),
        sign_invite_claims(signing_key, claims),
        tuple(Address(seed.host.removeprefix(DNS_PREFIX), seed.port) for seed in seeds),
    )
    try:
        join_before_start(home, invite)
    except NodeUnreachable, TimedOut:
        write_credentials(home, own._replace(code=_fingerprint_invite(invite), is_volunteer=True))


def _read_cluster_secret(home: Home, path: Path) -> bytes:
    """Return the secret without a byte order mark, unless the node's keys derive from the mark."""
    data = read_secret_file(path)
    current = read_credentials(home)
    literal, _ = _derive_cluster(home, data.strip())
    if current is not None and current.cluster_id == literal.cluster_id:
        return data.strip()
    text = decode_typed_text(data, path)
    _check_secret_is_bare(text, path)
    return text.encode(errors="surrogateescape").strip()


def _check_secret_is_bare(text: str, path: Path) -> None:
    """Refuse quotes and comments, because a copy without them would form another cluster.

    They cannot be dropped, because the keys of an existing cluster may derive from them.
    """
    if text.startswith(("\n", "\r\n")):
        return
    secret = text.strip()
    if strip_quotes(secret) != secret or re.search(r"^#\s|\s#", secret):
        raise UsageError(
            f"invalid cluster secret in {path}: it has quotes or a comment",
            "remove them; if they are part of the secret, start the file with an empty line",
        )


def _derive_cluster(home: Home, secret: bytes) -> tuple[Credentials, Identity]:
    """Return the credentials that `secret` gives this node, and the cluster's signing key."""
    root_seed, signing_seed = (
        hashlib.blake2b(secret, person=purpose, digest_size=32).digest()
        for purpose in (b"gossipcache-root", b"gossipcache-sign")
    )
    node = Identity(ensure_node_key_seed(home))
    return create_cluster(root_seed, signing_seed, node), Identity(signing_seed)


def _fingerprint_invite(invite: InviteToken) -> bytes:
    return hashlib.sha256(invite.token).digest()[:8]


def read_credentials_for_invite(home: Home, invite: InviteToken) -> Credentials | None:
    """Return the saved credentials, or None if there are none.

    Raises `Conflict` if they belong to a different cluster than the invite.
    """
    home.prepare()
    current = read_credentials(home)
    if current is not None and not invite.root_hash.startswith(current.cluster_id):
        raise Conflict(
            f"cannot join: the node in {home.path} belongs to another cluster",
            f"pass a different --home, or remove {home.credentials_path} to leave that cluster"
            " (files published from this machine move to the new one)",
        )
    return current


def can_keep_credentials(issued: Credentials, current: Credentials, node: NodeId) -> bool:
    """Return whether the `current` credentials are still valid, and need not change.

    A new invite changes the permissions of a peer, but never demotes a trusted member.
    """
    trust = load_trust_store(issued)
    if trust.recovery_count < load_trust_store(current).recovery_count:
        return True  # The issuer has a retired signing key.
    new = trust.verify_claims(node, issued.admission)
    try:
        old = trust.verify_claims(node, current.admission)
        trust.authorize(old)
    except NotPermitted:
        return False
    if old.signing_key != new.signing_key:
        return False
    if current.is_trusted:
        return not (current.is_volunteer and issued.is_trusted and not issued.is_volunteer)
    return old.invite == new.invite


def _resolve_addresses(addresses: Iterable[Address]) -> Iterator[Address]:
    """Yield every IP address of each name, since only some of them may be schedulers."""
    for address in addresses:
        try:
            infos = socket.getaddrinfo(address.host, address.port, type=socket.SOCK_STREAM)
        except OSError:
            yield address  # Connecting will report the error.
        else:
            yield from {Address(str(host), address.port): None for *_, (host, *_) in infos}


def _fetch_root_certificate(address: Address, invite: InviteToken) -> tuple[str, list[Address]]:
    """Return the root certificate (PEM), and the schedulers that a peer redirects us to."""
    # The root certificate is public and the invite has its hash, so the first connection can be
    # unauthenticated. We send the token only on the second one, after verifying the scheduler
    # against that certificate.
    with _connect_tls(address, None) as stream:
        try:
            response = _send_enrollment_request(
                stream, RootCertificateRequest(), RootCertificateResponse
            )
            full_hash = hash_root_certificate(response.certificate)
            schedulers = list(map(parse_address, response.schedulers))
        except (GossipcacheError, ValueError) as error:
            raise ProtocolError("the node is not part of a cluster") from error
    if not full_hash.startswith(invite.root_hash):
        raise ClusterMismatch(
            f"the node at {address} belongs to another cluster",
            _NEW_INVITE_HINT,
        )
    return response.certificate, schedulers


def _enroll_at_address(
    address: Address, root: str, invite: InviteToken, identity: Identity
) -> tuple[Credentials, tuple[str, ...]]:
    full_hash = hash_root_certificate(root)
    with _connect_tls(address, root) as stream:
        _, scheduler = parse_node_certificate(stream.getpeercert(binary_form=True))
        if "scheduler" not in scheduler.roles:
            raise ProtocolError(f"the node at {address} is not a scheduler")
        if hash_signing_key(scheduler.signing_key) != invite.key_hash:
            raise _OtherSigningKey("it has a different signing key")
        request = EnrollmentClaim(invite.token, full_hash)
        signed = identity.sign(JOIN_DOMAIN, encode(request))
        response = _send_enrollment_request(
            stream, EnrollmentRequest(request=signed), EnrollmentResponse
        )
    cluster = ClusterIdentity(full_hash[:CLUSTER_ID_BYTES], extract_root_key(root))
    credentials = build_credentials(cluster, root, response.credentials)._replace(
        code=_fingerprint_invite(invite),
        is_volunteer=response.is_volunteer,
        is_standby=response.is_standby,
    )
    return credentials, response.members


@contextmanager
def _connect_tls(address: Address, root: str | None) -> Iterator[ssl.SSLSocket]:
    """Open an enrollment connection, verifying the server against `root` if that is given."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    if root is not None:
        context.verify_mode = ssl.CERT_REQUIRED
        context.load_verify_locations(cadata=root)
    context.set_alpn_protocols([ENROLLMENT_ALPN])
    with socket.create_connection((address.host, address.port), REQUEST_TIMEOUT_S) as raw:
        try:
            stream = context.wrap_socket(raw)
        except TimeoutError as error:
            advice = "if the node is healthy, lower this machine's MTU"
            cause = f"TCP connects, but TLS times out; {advice}"
            raise TimeoutError(errno.ETIMEDOUT, cause) from error
        with stream:
            yield stream


def _send_enrollment_request[M: Message](
    stream: ssl.SSLSocket, request: Message, response_type: type[M]
) -> M:
    data, deadline = encode(request), time.monotonic() + REQUEST_TIMEOUT_S
    stream.sendall(len(data).to_bytes(LENGTH_PREFIX_BYTES) + data)
    size = int.from_bytes(_receive_exactly(stream, LENGTH_PREFIX_BYTES, deadline))
    if size > _MAX_RESPONSE_BYTES:
        raise ProtocolError("the response is too large")
    kinds: Any = response_type | HandshakeRefusal
    response = decode(_receive_exactly(stream, size, deadline), kinds, _MAX_RESPONSE_BYTES)
    if isinstance(response, HandshakeRefusal):
        raise from_code(response.code, response.message, _NEW_INVITE_HINT)
    if not isinstance(response, response_type):
        raise IntegrityError("unexpected response type")
    return response


_NEW_INVITE_HINT = 'run "gossipcache cluster invite" on a scheduler to get a new invite token'


def _receive_exactly(stream: ssl.SSLSocket, size: int, deadline: float) -> bytes:
    data = b""
    while len(data) < size:
        remaining_s = deadline - time.monotonic()
        if remaining_s <= 0:
            raise make_os_error(errno.ETIMEDOUT)
        stream.settimeout(remaining_s)
        chunk = stream.recv(size - len(data))
        if not chunk:
            raise ProtocolError("the node closed the connection")
        data += chunk
    return data


def _describe_failure(error: OSError | GossipcacheError) -> str:
    if isinstance(error, GossipcacheError):
        return error.message
    if isinstance(error, ssl.SSLCertVerificationError):
        return "the node's certificate was not issued by this cluster"
    if isinstance(error, ssl.SSLError):
        return "not a gossipcache node"
    return error.strerror or str(error)
