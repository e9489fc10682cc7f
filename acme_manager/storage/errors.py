"""Vault and network errors, and their translation into storage errors."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import msgspec

from acme_manager.build import shipped
from acme_manager.config.model import EMBEDDED
from acme_manager.errors import RecordTooLarge, StorageDenied, StorageUnavailable

_LONGEST_WAIT = 30.0

# Error texts (in lower case) of Vault and OpenBao for a record that exceeds a limit, and the setting for that limit.
# Vault sends them with status 500, which otherwise means that a retry may succeed.
_LIMITS = {
    "exceeded maximum number of strings": "max_request_json_strings of OpenBao's listener",
    "exceeded maximum estimated memory": "max_request_json_memory of OpenBao's listener",
    "exceeds allowed nesting depth": "max_json_depth of Vault's listener",
    "exceeds allowed length": "max_json_string_value_length of Vault's listener",
    "exceeds allowed entry count": "max_json_object_entry_count of Vault's listener",
    "exceeds allowed element count": "max_json_array_element_count of Vault's listener",
    "exceeds allowed token count": "max_json_token of Vault's listener",
    "request body too large": "max_request_size of the listener",
    "value being too large": "the largest entry of the storage below Vault, such as max_entry_size for Raft",
}

_PASSING = (
    "Upgrading from non-versioned",  # the engine is being prepared for version 2 of KV, and refuses everything
    "disabled in replication DR secondary mode",  # the response comes from a disaster recovery standby cluster
)


class Need(msgspec.Struct, frozen=True):
    """The Vault policy permission that a request requires: capabilities on a path."""

    capability: str
    path: str

    def __str__(self) -> str:
        return f"{self.capability} on {self.path}"


def whose(server: str) -> str:
    """Return "Embedded storage" or "Vault" for a server, given as a URL or as host and port."""
    return "Embedded storage" if server.removeprefix("http://") == EMBEDDED else "Vault"


class NoResponse(Exception):
    """Vault did not respond: the connection was refused, reset or timed out, or TLS failed.

    The request may have been carried out anyway. `server` is only for the log: `/ready` is public, so it may show the
    error but not Vault's address.
    """

    def __init__(self, what: str, server: str = "Vault") -> None:
        super().__init__(f"{server} {what}")
        self.what = what
        self.whose = whose(server)


class ErrorResponse(Exception):
    """Vault responded with a status of 400 or above.

    `body` is the response's JSON; `retry_after` is in seconds, if the response has it. `may_have_succeeded` means that
    an earlier attempt at the same request got no clear response, so the success of that attempt may have caused this
    error.
    """

    # Defaults; the transport sets the actual values.
    whose = "Vault"
    namespace = ""

    def __init__(
        self, status: int, errors: Sequence[str], body: Mapping[str, Any], retry_after: float | None = None
    ) -> None:
        super().__init__(f"{status}: {'; '.join(errors) or 'no reason given'}")
        self.status = status
        self.errors = tuple(errors)
        self.body = body
        self.retry_after = retry_after
        self.doubtful = False

    @property
    def nothing_there(self) -> bool:
        """Whether the secret does not exist. A 404 with a reason is about the path: no engine is mounted there."""
        return self.status == 404 and not self.errors

    @property
    def stale(self) -> bool:
        """Whether the newest version is not the one that check-and-set required."""
        return self.status == 400 and any("check-and-set" in reason and "match" in reason for reason in self.errors)

    @property
    def limit(self) -> str:
        """The limit that the request exceeds, in words; empty if it was refused for another reason."""
        error_text = " ".join(self.errors).lower()
        exceeded = next((limit for pattern, limit in _LIMITS.items() if pattern in error_text), "")
        return exceeded or (
            "the largest body that Vault, or a proxy in front of it, accepts" if self.status == 413 else ""
        )

    @property
    def behind(self) -> bool:
        """Whether a standby responded that lacks the newest state seen so far. It catches up shortly."""
        return self.status == 412

    @property
    def limited(self) -> bool:
        """Whether a quota has been used up for the moment."""
        return self.status == 429

    @property
    def disk_full(self) -> bool:
        """Whether there is no space for a write. Without other nodes, Vault soon answers nothing else either."""
        return any("no space left on device" in reason for reason in self.errors)

    @property
    def sealed(self) -> bool:
        """Whether Vault is running but sealed, or one of its namespaces."""
        return self.status == 503 and any("sealed" in reason for reason in self.errors)


def may_pass(error: NoResponse | ErrorResponse) -> bool:
    """Return whether the same request may succeed a little later.

    412 means that a replica lags behind, 429 a quota, 5xx a sealed, starting or overloaded Vault. 501 (not initialized)
    never resolves itself, nor does a record that is too large.
    """
    if isinstance(error, NoResponse):
        return True
    if error.limit:
        return False
    is_transient = error.behind or error.limited or any(pattern in str(error) for pattern in _PASSING)
    return is_transient or (error.status >= 500 and error.status != 501)


def wait_after(error: NoResponse | ErrorResponse, planned: float) -> float:
    """Return the seconds until the next attempt: `backoff_seconds`, or a longer (but capped) Retry-After.

    Vault rounds Retry-After down to whole seconds, so it sends 0 if a quota's interval ends within a second.
    """
    retry_after = error.retry_after if isinstance(error, ErrorResponse) else None
    return max(planned, min(retry_after or 0.0, _LONGEST_WAIT))


def is_limited(error: Exception) -> bool:
    """Return whether a storage error was caused by a Vault rate limit quota."""
    return isinstance(error.__cause__, ErrorResponse) and error.__cause__.limited


def too_large(error: ErrorResponse, need: Need) -> RecordTooLarge:
    """Translate an error response that has an `exceeded_limit`."""
    return RecordTooLarge(
        f"{error.whose} refuses the record at {need.path}: it exceeds {error.limit}; raise that limit ({error})"
    )


def in_our_words(error: NoResponse | ErrorResponse, need: Need) -> StorageUnavailable | StorageDenied:
    """Translate the final failure of a request into a storage error."""
    if isinstance(error, NoResponse):
        return StorageUnavailable(f"{error.whose} is unavailable: it {error.what}")
    if error.sealed:
        if error.whose != "Vault":
            return StorageUnavailable(
                "this node's embedded storage has not joined the storage cluster yet; see 'acme-manager-server "
                "storage status'"
            )
        namespace = f"the namespace '{error.namespace}'" if error.namespace else f"the namespace of {need.path}"
        is_only_namespace_sealed = any("namespace is sealed" in reason for reason in error.errors)
        return StorageUnavailable(f"{namespace if is_only_namespace_sealed else 'Vault'} is sealed; unseal it")
    if error.disk_full:
        return StorageUnavailable("the disk of the storage is full: nothing can be written until you free up space")
    if error.status in {401, 403}:
        return StorageDenied(
            f"Vault denies {need}. Add all rules of {shipped('vault-policy.hcl')} to the AppRole's policy"
            if error.whose == "Vault"
            else f"Embedded storage denies {need}"
        )
    if error.status == 404 and error.whose == "Vault":
        engine = need.path.split("/", 1)[0]
        return StorageUnavailable(
            f"Vault has nothing at {need.path}: {'; '.join(error.errors)}. "
            f"Is a KV version 2 engine mounted at storage.vault.secret_engine ('{engine}')?"
        )
    log_hint = ". See Vault's own log for the cause; often its audit log can't be written because a disk is full"
    hint = log_hint if error.whose == "Vault" and "internal error" in str(error) else ""
    return StorageUnavailable(f"{error.whose} refused {need}: {error}{hint}", retry_after=wait_after(error, 5.0))
