"""Holds back an order that would change a pinned key only because the key gets another holder, or was lost."""

from __future__ import annotations

import shlex

from acme_manager.common.errors import PinnedKeyNotConfirmed
from acme_manager.domain.certificates.disclosure import hash_public_key
from acme_manager.domain.certificates.keys import (
    describe_public_key,
    encode_public_key_info,
    extract_leaf_public_key,
    load_der_csr,
)
from acme_manager.domain.request_bodies import RevocationReason
from acme_manager.server.services.orders.driver import ActiveOrder
from acme_manager.server.services.orders.key_reuse import KeyReusePolicy


async def require_confirmed_key(order: ActiveOrder, key_reuse: KeyReusePolicy) -> None:
    """Raise PinnedKeyNotConfirmed unless a person has seen the TLSA record of a key that replaces a pinned key.

    The order's record is stored, so that the confirmed request resumes the order with the same key.
    """
    record = order.record
    if order.current is None or record.order.url:
        return
    current = order.current.certificate
    requested = record.certificate
    if not (current.key_token or requested.key_token) or not key_reuse.is_pinned(current):
        return
    if record.revoke is RevocationReason.keyCompromise or key_reuse.find_reason_to_replace_key(current):
        return
    csr = load_der_csr(record.csr)
    is_same_holder = current.key_token == requested.key_token
    if is_same_holder and (not requested.reuse_key and not key_reuse.is_kept_by_host(current)):
        return  # the edit ends the reuse of the key
    if is_same_holder and describe_public_key(csr.public_key()) != current.encryption:
        return  # a person has chosen another key type
    public_key = encode_public_key_info(csr)
    key_hash = hash_public_key(public_key)
    if public_key == extract_leaf_public_key(order.current.cert) or key_hash == record.confirmed_key:
        return
    await order.save_record()
    certificate = shlex.quote(current.key)
    if requested.key_token:
        command = f"acme-manager certificate move-key {certificate} --to host --confirm-key {key_hash}"
    else:
        command = f"acme-manager certificate move-key {certificate} --to server --confirm-key {key_hash}"
    raise PinnedKeyNotConfirmed(
        f"nothing was ordered, because the certificate's key is pinned, and would change. Publish the TLSA record "
        f"'3 1 1 {key_hash}' beside the current record, or update your pins. Then run `{command}`"
    )
