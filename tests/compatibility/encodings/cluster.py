"""Invites, certificates, signed statements, and the digests that members compare."""

import random
import ssl
from itertools import product
from typing import Any
from unittest.mock import AsyncMock, Mock, patch

import trio

from gossipcache.admin.admission import join_with_secret
from gossipcache.auth import invites, trust
from gossipcache.auth.credentials import Credentials, decode_credentials, encode_credentials
from gossipcache.dht.membership import member
from gossipcache.dht.membership.table import MemberTable
from gossipcache.dht.placement import rank_nodes
from gossipcache.dht.records import epoch
from gossipcache.dht.records.acceptor import _compute_fingerprint
from gossipcache.dht.records.task_record import TaskRecord, decode_record, encode_record
from gossipcache.dht.ring import Ring
from gossipcache.gateway.huggingface.commits import Repository
from gossipcache.gateway.huggingface.mirror import HubMirror
from gossipcache.gateway.mirror.names import build_mirror_name
from gossipcache.gateway.mirror.responses import ResponseCache
from gossipcache.gateway.s3.listings import encode_continuation_token
from gossipcache.home.directory import Home
from gossipcache.home.identity import read_credentials
from gossipcache.model.config import ALL_ROLES
from gossipcache.model.ids import BlobId, TaskId, derive_task_id, normalize_cid
from gossipcache.node.commands.single_flight import _ClaimChain
from gossipcache.node.names.conflicts import _build_copy_manifest
from gossipcache.protocol import manifest
from gossipcache.protocol.codec import decode, encode, encode_builtins, to_validated_builtins
from gossipcache.protocol.messages.paxos import Ballot, TransferredRegister
from gossipcache.protocol.messages.schedule import AnnounceBatch, AnnouncedTask, AnnounceRequest
from gossipcache.protocol.policy import SigningKeys
from gossipcache.protocol.signing import Identity, Signed
from gossipcache.protocol.versions import Dot
from gossipcache.requests import TaskQuery
from gossipcache.schedule.announced_set import AnnouncedSet
from gossipcache.schedule.signing import sign_announcement, verify_announcement
from sim.cluster.preload import bulk_add
from tests.compatibility.encodings.sample import (
    ADDRESSES,
    ALICE,
    BOB,
    CLUSTER_ID,
    NOW_S,
    ROOT_KEY,
    SIGNING_KEY,
    Encoding,
    Values,
    make_noise,
    summarize,
    temporary_directory,
)
from tests.compatibility.structs import make_samples

_TASK_ID = derive_task_id("model", "tag")


def create_credentials(identity: Identity) -> Credentials:
    return trust.create_cluster(ROOT_KEY.seed, SIGNING_KEY.seed, identity)


def _write_credentials() -> bytes:
    credentials = create_credentials(ALICE)
    return encode_credentials(credentials._replace(code=b"code", is_volunteer=True))


def _read_credentials(data: bytes) -> list[Any]:
    credentials = decode_credentials(data, "sample")
    store = trust.load_trust_store(credentials)
    claims = store.verify_claims(ALICE.node_id, credentials.admission)
    plain = credentials._replace(admission=b"", signing_keys=b"", policy=b"")
    return [plain, store.keys, store.policy, sorted(claims.roles), claims.invite]


def _issue_certificate() -> bytes:
    authority = trust.load_authority(create_credentials(ALICE))
    assert authority is not None
    chain, _ = authority.admit(BOB.public_key, ["peer"], make_noise(5))
    return ssl.PEM_cert_to_DER_cert(chain.removesuffix(authority.signing_certificate))


def _derive_cluster_from_secret() -> list[bytes]:
    with temporary_directory() as directory:
        home, secret = Home(directory / "home"), directory / "secret"
        secret.touch(0o600)
        secret.write_text(" A secret that is long enough to be accepted\n")
        join_with_secret(home, secret, seeds=[])
        found = read_credentials(home)
    assert found is not None
    return [found.cluster_id, found.root_key, found.signing_seed, found.code]


def _count_recoveries() -> list[int]:
    store = trust.load_trust_store(create_credentials(ALICE))
    assert store.keys is not None
    rotation = trust.rotate_signing_key(ROOT_KEY.seed, BOB.seed, store.keys)
    numbers = []
    for signed in (rotation.transitional_keys, rotation.final_keys):
        store.keys = decode(signed.payload, SigningKeys)
        numbers += [store.keys.number, store.keys.keys.index(BOB.public_key), store.recovery_count]
    return numbers


def _hash_policy() -> int:
    store = trust.load_trust_store(None)
    store.signed_keys, store.signed_policy = ALICE.sign(b"", b"keys"), ALICE.sign(b"", b"policy")
    return store.digest


def _write_invites() -> bytes:
    tokens = []
    for role, expires_at, max_uses in (
        ("PEER", NOW_S, 258),
        ("SCHEDULER", None, 1),
        ("AUTO", NOW_S, None),
    ):
        invite_id = invites.create_invite_id(SIGNING_KEY, b"once", is_trusted=role != "PEER")
        claims = invites.InviteClaims(invite_id, invites.InviteRole[role], expires_at, max_uses)
        key_hash = invites.hash_signing_key(SIGNING_KEY.public_key)
        signed = invites.sign_invite_claims(SIGNING_KEY, claims)
        tokens.append(invites.InviteToken(make_noise(32), key_hash, signed, ADDRESSES))
    return " ".join(map(invites.format_invite_token, tokens)).encode()


def _read_invites(data: bytes) -> list[Any]:
    tokens = map(invites.parse_invite_token, data.decode().split())
    return [(item, invites.verify_invite_claims(item.token, SIGNING_KEY, 0)) for item in tokens]


def _make_member(number: int) -> member.Member:
    profile = member.MemberProfile(
        CLUSTER_ID,
        "name",
        ADDRESSES[0],
        ALL_ROLES,
        zone="zone",
        alternate_hosts=("192.0.2.2",),
        build="0123",
    )
    incarnation = member.compute_boot_incarnation(NOW_S + number / 4)
    return profile.sign_record(Identity(make_noise(32, str(number))), incarnation, "active")


def _read_member(data: bytes) -> list[Any]:
    found = member.GossipVerifier(CLUSTER_ID).verify_record(decode(data, Signed))
    return [found.node_id, found.addresses, found.incarnation, found.build, found.process_id]


def _describe_membership() -> dict[str, Any]:
    members = [_make_member(number) for number in range(9)]
    table = MemberTable(members[0], random.Random(0))
    bulk_add(table, members)
    table.put(members[1].with_state("suspect"))
    table.put(members[2].with_state("dead"))
    table.put(members[3].with_state("left"))
    nodes = [item.node_id for item in members]
    return {
        "digests": [table.digest(), table.short_digest()],
        "leases": [list(map(nodes.index, table.get_lease_schedulers(node))) for node in nodes],
        "successors": [list(map(nodes.index, Ring(nodes).successors(node))) for node in nodes],
        "copies": list(map(nodes.index, rank_nodes(_TASK_ID, dict.fromkeys(nodes, ""), []))),
    }


def _sign_manifest() -> manifest.SignedManifest:
    value = manifest.Manifest(
        cluster_id=CLUSTER_ID,
        task_id=_TASK_ID,
        cid="model",
        tag="tag",
        generation=3,
        kind="file",
        size=2**25,
        listing_size=0,
        leaf_size=2**20,
        root=make_noise(32),
        digest="blake3:" + "ab" * 32,
        created_at=NOW_S,
        expires_at=NOW_S + 1,
        retention="cache",
        branch=7,
        context=(Dot(BOB.node_id, 1, 2),),
        patches=(
            manifest.Patch(BlobId(make_noise(32, "base")), 1000, make_noise(32, "patch"), 2000),
        ),
    )
    # The saved values derive from the manifest's bytes, which lacked the later fields.
    fields = to_validated_builtins(value)[: value.__struct_fields__.index("patches") + 1]
    signed = ALICE.sign_batch(manifest.MANIFEST_DOMAIN, [encode_builtins(fields)] * 2)[1]
    return manifest.SignedManifest(signed, value)


def _write_live_record() -> bytes:
    signed = _sign_manifest()
    renewed = manifest.renew_manifest(signed, NOW_S + 2, 2, BOB, "keep")
    return encode_record(TaskRecord(renewed, None, 4, (), signed, signed.manifest.context))


def _read_live_record(data: bytes) -> list[Any]:
    record = decode_record(data)
    assert record is not None
    head = record.last_manifest
    assert head.renewal is not None
    signed = manifest.verify_renewal(
        manifest.verify_manifest(head.signed, CLUSTER_ID), head.renewal
    )
    previous = record.previous and record.previous.manifest
    return [signed.manifest, signed.patch_views[0].blob_id, previous, record.known_writes]


def _write_deleted_record() -> bytes:
    signed = _sign_manifest()
    tombstone = manifest.sign_tombstone(signed, BOB, (signed.dot,), deleted_at=NOW_S)
    return encode_record(TaskRecord(None, tombstone, 5, ()))


def _read_deleted_record(data: bytes) -> list[Any]:
    record = decode_record(data)
    assert record is not None
    assert record.tombstone is not None
    found = manifest.verify_tombstone(record.tombstone.signed, record.last_manifest)
    return [record.version, found.signer, found.tombstone.context, found.tombstone.deleted_at]


def _write_announcement() -> bytes:
    batch = decode(make_samples(AnnounceBatch)[0], AnnounceBatch)
    return encode(sign_announcement(batch, ALICE, cluster_id=CLUSTER_ID, replica=BOB.node_id))


def _read_announcement(data: bytes) -> str:
    request = decode(data, AnnounceRequest)
    verify_announcement(request, ALICE.node_id, cluster_id=CLUSTER_ID, replica=BOB.node_id)
    return "verified"


def _hash_announced_set() -> bytes:
    announced = AnnouncedSet()
    for number, flags in enumerate(product((False, True), repeat=3)):
        is_current, is_linked, is_original = flags
        entry = AnnouncedTask(
            task_id=TaskId(make_noise(32, str(number))),
            version=3,
            blob_id=BlobId(make_noise(32)),
            pieces=4,
            piece_count=5,
            other_blobs=(BlobId(b"b" * 32), BlobId(b"a" * 32)),
            is_current=is_current,
            is_linked=is_linked,
            is_original=is_original,
        )
        announced.put(entry)
    return announced.digest


def _derive_epochs() -> list[int]:
    created = epoch.create_epoch(epoch.get_epoch_floor(3), NOW_S, Mock(getrandbits=lambda _bits: 5))
    return [created, epoch.get_epoch_counter(created), epoch.get_epoch_floor(1000)]


def _sign_batches() -> str:
    batch = ALICE.sign_batch(b"domain", [bytes([number]) for number in range(21)])
    return summarize(b"".join(signed.signature for signed in batch))


def _derive_task_ids() -> list[bytes]:
    names = ("Caf\u00e9/", " cafe\u0301//./a", "SHA256:" + "AB" * 32, "TREE:" + "AB" * 32 + "/File")
    return [derive_task_id(normalize_cid(name), tag) for name in names for tag in ("", "T\u00e4g")]


def _name_successor_of_claim() -> TaskQuery:
    """Return the name under which a node claims a job whose first claim is abandoned."""
    owner = Mock(records=Mock(read=AsyncMock()))
    owner.records.get_live_manifest.side_effect = [_sign_manifest(), None]
    owner.trust.may_write.return_value = False
    slot = trio.run(_ClaimChain(owner, TaskQuery("model", "tag")).find_last)
    assert slot is not None
    return slot.name


def _name_absent_repository() -> TaskQuery:
    """Return the name under which a mirror records that the Hub has no such repository."""
    mirror = HubMirror(Mock(), Mock(), Mock())
    with patch.object(ResponseCache, "revalidate") as revalidate:
        trio.run(mirror._is_missing_upstream, Mock(), Repository("models", "me/model"))
    key, _fetch = revalidate.call_args.args
    return build_mirror_name(key)


ENCODINGS = {
    "credentials": Encoding(_write_credentials, _read_credentials),
    "node certificate": Encoding(_issue_certificate, trust.parse_node_certificate),
    "invites": Encoding(_write_invites, _read_invites),
    "member record": Encoding(lambda: encode(_make_member(1).record), _read_member),
    "renewed record": Encoding(_write_live_record, _read_live_record),
    "deleted record": Encoding(_write_deleted_record, _read_deleted_record),
    "announcement": Encoding(_write_announcement, _read_announcement),
}
VALUES: Values = {
    "text of invites": lambda: _write_invites().decode(),
    "cluster of a secret": _derive_cluster_from_secret,
    "loopback cluster": lambda: trust.loopback_credentials(ALICE)[:4],
    "recovery count": _count_recoveries,
    "policy digest": _hash_policy,
    "membership": _describe_membership,
    "accusation": lambda: (
        member.sign_accusation(ALICE, CLUSTER_ID, BOB.node_id, 300, "dead").signature
    ),
    "manifest hash": lambda: manifest.hash_manifest(ALICE.sign(b"", b"manifest")),
    "conflict tag": lambda: _build_copy_manifest(_sign_manifest()).tag,
    "announced set": _hash_announced_set,
    "register fingerprint": lambda: _compute_fingerprint(
        TransferredRegister(_TASK_ID, Ballot(1, 2, 3, b"proposer"), 4, b"value")
    ),
    "epoch": _derive_epochs,
    "proofs of a batch": _sign_batches,
    "task ids of unusual names": _derive_task_ids,
    "successor of a claim": _name_successor_of_claim,
    "absent repository of the Hub": _name_absent_repository,
    "S3 continuation token": lambda: encode_continuation_token("???>>>\u00e9"),
}
