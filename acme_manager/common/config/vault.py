"""The section `storage.vault`, which the server and the agent both have."""

from __future__ import annotations

import ssl
from itertools import accumulate
from pathlib import Path
from typing import Annotated

import attrs

from acme_manager.common.config import readers
from acme_manager.common.config.kubernetes import SERVICE_ACCOUNT_PATH
from acme_manager.common.config.readers import (
    CertificateFile,
    Count,
    NonEmptyString,
    RetryDelay,
    VaultPath,
)
from acme_manager.common.util.backoff import Backoff

EMBEDDED_STORAGE_HOST = "embedded-storage"
"""The host name under which embedded storage appears in the log."""

ELECTION_HOLD_SECONDS = 15.0
"""How long requests wait for an election, of the cluster's leader or of the leader of embedded storage."""


@attrs.frozen(kw_only=True)
class VaultConfig:
    """`storage.vault`."""

    url: Annotated[str, readers.read_vault_url]
    role_id: NonEmptyString = attrs.field(default="", repr=False)
    secret_id: NonEmptyString = attrs.field(default="", repr=False)
    kubernetes_role: str = ""  # log in with the pod's service account, instead of `role_id` and `secret_id`
    kubernetes_token_file: Path = SERVICE_ACCOUNT_PATH / "token"
    secret_id_response_wrapping_path: VaultPath = ""  # if set, `secret_id` is a wrapping token, created at this path
    secret_engine: VaultPath
    certificate_prefix: VaultPath
    token_prefix: VaultPath = "token"  # noqa: S105 a path, not a secret
    mount_path: VaultPath = "approle"  # "kubernetes" by default with `kubernetes_role`
    retry_max: Count = 3
    retry_wait_min: RetryDelay = 1.0
    retry_wait_max: RetryDelay = 10.0
    ca_file: CertificateFile = None
    allow_plain_http: bool = False  # accept an http URL of another host
    namespace: str = ""  # from BAO_NAMESPACE or VAULT_NAMESPACE
    socket: Path | None = None  # the Unix socket of embedded storage, used instead of `url`
    member_tls: ssl.SSLContext | None = None  # for the embedded storage of another node, at `url`

    @classmethod
    def for_embedded_storage(cls, socket: Path | None, role_id: str, secret_id: str) -> VaultConfig:
        """Return the settings with which an AppRole reaches this node's embedded storage.

        The retries span an election.
        """
        min_delay = 0.2
        max_delay = 2.0
        total_delays = enumerate(accumulate(Backoff(min_delay, max_delay)), start=1)
        return cls(
            url=f"http://{EMBEDDED_STORAGE_HOST}",
            allow_plain_http=True,  # nothing leaves this host
            socket=socket,
            role_id=role_id,
            secret_id=secret_id,
            secret_engine="secret",  # noqa: S106 a path
            certificate_prefix="certificates",
            token_prefix="tokens",  # noqa: S106 a path
            retry_max=next(retries for retries, seconds in total_delays if seconds >= ELECTION_HOLD_SECONDS),
            retry_wait_min=min_delay,
            retry_wait_max=max_delay,
        )

    @property
    def backoff(self) -> Backoff:
        """The backoff between attempts."""
        return Backoff(self.retry_wait_min, self.retry_wait_max)
