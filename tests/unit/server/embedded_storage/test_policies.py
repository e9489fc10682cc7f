"""Tests that policy changes get a new revision, so that existing clusters receive them."""

from __future__ import annotations

import hashlib

from acme_manager.server.embedded_storage.node import POLICY_REVISION, build_role_policies

REVISION_AND_DIGEST = (8, "305f98b1b988c35b")


def test_a_changed_policy_has_a_new_revision() -> None:
    text = "".join(
        line
        for policy in build_role_policies().values()
        for line in policy.splitlines(keepends=True)
        if "#" not in line
    )
    digest = hashlib.sha256(text.encode()).hexdigest()[:16]
    assert (POLICY_REVISION, digest) == REVISION_AND_DIGEST, "raise POLICY_REVISION, and note both here"
