"""Defines the errors that this program raises.

Errors carry their details as attributes, and a human-readable message. They know nothing about HTTP statuses (see
http_server/responses/problem_kinds.py). Adapters translate every foreign exception into one of these errors.
"""

from __future__ import annotations

import os
from collections.abc import Iterable, Sequence

import msgspec

from acme_manager.common.portable.object_ids import shorten_id


class AcmeManagerError(Exception):
    """The base class of all errors that this program raises deliberately."""

    retry_after: float | None = None
    """The seconds after which another attempt may succeed, if that is known."""

    runbook_key: str = ""
    """The runbook entry for this error, if it is more specific than the entry for its cause."""


class NotFound(AcmeManagerError):
    """The requested object does not exist."""


class CertificateNotFound(NotFound):
    """The owner has no certificate with that identity."""

    def __init__(self, key: str, *, advice: str = "") -> None:
        message = f"certificate '{shorten_id(key)}' not found"
        super().__init__(f"{message}: {advice}" if advice else message)
        self.key = key


class TokenNotFound(NotFound):
    """There is no token with that ID."""

    def __init__(self, token_id: str) -> None:
        super().__init__(f"token ID '{token_id}' not found")


class BulkOperationNotFound(NotFound):
    """There is no bulk operation with the given ID."""

    def __init__(self, operation_id: str) -> None:
        super().__init__(f"operation '{operation_id}' not found")


class ChallengeNotFound(NotFound):
    """No http-01 response is being served for that token."""

    def __init__(self, token: str) -> None:
        super().__init__(f"challenge id '{token}' not found")


class Conflict(AcmeManagerError):
    """The request conflicts with the current state."""


class SettingsTestFailed(Conflict):
    """The new settings of an issuer or of DNS credentials have failed their test, and were not kept."""

    def __init__(self, error: str) -> None:
        super().__init__(f"the previous settings and secrets were kept, because the test failed: {error}")


class CertificateExists(Conflict):
    """A certificate with that identity is already stored. `hidden` is for callers who can't see it."""

    VISIBLE = "certificate already exists"
    HIDDEN = "a certificate that you may not see already has this issuer and domain, or this name: set a unique 'name'"

    def __init__(self, key: str, *, hidden: bool = False, advice: str = "") -> None:
        message = self.HIDDEN if hidden else self.VISIBLE
        super().__init__(f"{message}: {advice}" if advice else message)
        self.key = key


class StaleVersion(Conflict):
    """Storage has a different version from the one that the writer read (check-and-set)."""

    def __init__(self, key: str, expected: int) -> None:
        super().__init__(f"'{key}' was changed by another request after version {expected} was read; try again")


class ChangedField(msgspec.Struct, frozen=True, kw_only=True):
    """A field that a concurrent edit has changed.

    `now` is the current value. `before` is the value that the caller read, if known.
    """

    field: str
    now: str
    before: str = ""


class EditConflict(Conflict):
    """The caller's edit is based on an outdated version of the record.

    `version` is the current version. `changes` lists the fields in which the caller's version differs.
    """

    def __init__(self, version: str, changes: Sequence[ChangedField] = ()) -> None:
        fields = ", ".join(change.field for change in changes)
        differences = f" (fields that differ: {fields})" if fields else ""
        super().__init__(f"the record has been changed since you read it{differences}; reload it, then edit it again")
        self.version = version
        self.changes = tuple(changes)


class OperationInProgress(Conflict):
    """Another operation on the same certificate is in progress."""

    def __init__(self, message: str = "another operation is in progress") -> None:
        super().__init__(message)


class ChangePending(OperationInProgress):
    """A request conflicts with an order that waits for its host, which can take days."""


class KeyHolderWithoutToken(Conflict):
    """An order is for the key of a host that was removed, or no longer has a token."""


class PinnedKeyNotConfirmed(Conflict):
    """An order would replace a pinned key, and a person has not confirmed the new key yet."""


class OrderCancelled(Conflict):
    """A running order was cancelled before the CA received its CSR."""


class InputRejected(AcmeManagerError):
    """The input is not acceptable; the caller must change it."""


class ValidationError(msgspec.Struct, frozen=True, omit_defaults=True):
    """One error in some input.

    `where` is the location of the error. `message` says what is wrong and what would be valid. `code` identifies an
    error on which programs act.
    """

    where: str
    message: str
    code: str = ""

    def __str__(self) -> str:
        return f"{self.where}: {self.message}" if self.where else self.message


class InvalidRequest(InputRejected):
    """A field of a request is invalid. `where` is the field's name, and `validation_errors` lists all errors."""

    def __init__(self, message: str, where: str = "", validation_errors: Sequence[ValidationError] = ()) -> None:
        super().__init__(message)
        self.where = where
        self.validation_errors = tuple(validation_errors) or (ValidationError(where, message),)


NEW_KEY_REQUIRED_CODE = "new_key_required"


class NewKeyRequired(InvalidRequest):
    """The key of a CSR must not be certified again. Agents respond by generating a new key."""

    def __init__(self, message: str) -> None:
        super().__init__(message, "csr", [ValidationError("csr", message, NEW_KEY_REQUIRED_CODE)])


class DnsCredentialsReserved(InvalidRequest):
    """A certificate or its issuer names DNS credentials that the certificate's owner may not use."""

    def __init__(self, name: str, owner: str) -> None:
        super().__init__(
            f"the DNS credentials '{name}' are reserved for other owners: add '{owner}' to their owners "
            "(needs administrator rights), or choose another challenge",
            "dns_challenge",
        )


class AddressesUnconfirmed(InvalidRequest):
    """The server checks `devices` only if the administrator repeats the request, and confirms their LAN `addresses`."""

    def __init__(self, devices: str, addresses: Sequence[str]) -> None:
        super().__init__(
            f"the server checks a device on the LAN only after your confirmation: {devices}. To confirm, list the IP "
            "addresses in 'confirmed_addresses'",
            "confirmed_addresses",
        )
        self.devices = devices
        self.addresses = addresses


def raise_validation_errors(validation_errors: Sequence[ValidationError]) -> None:
    """Raise InvalidRequest if there are validation errors. The first error provides the message."""
    if validation_errors:
        raise InvalidRequest(validation_errors[0].message, validation_errors[0].where, validation_errors)


COMMAND_LINE_SOURCE = "command line"
"""The source of configuration errors in flags and environment variables."""

CONFIG_FILE_SOURCE = "config.yml"
"""The source of errors in the configuration file, regardless of the file's actual name."""

REQUEST_APPROVAL_HINT = ": request approval with POST /api/v1/approvals"
"""Ends an `ApprovalRequired` message if no approval request was sent."""

IN_CONFIG_FILE_HINT = f"in {CONFIG_FILE_SOURCE} on all nodes (changes apply within 30 s)"
"""Tells the operator where to correct a setting, and when the change takes effect."""

_JOURNALCTL_HINT = ": `journalctl -u {} -p warning`" if "JOURNAL_STREAM" in os.environ else ""  # only under systemd
LEADER_LOG_HINT = "see the leader's log" + _JOURNALCTL_HINT.format("acme-manager")
AGENT_LOG_HINT = "see the agent's log" + _JOURNALCTL_HINT.format("acme-manager-client")
"""Points the operator to the log, for details that are reported nowhere else."""


class TlsRequired(InputRejected):
    """A request without TLS on a port that serves only https. Old agents can only print this server's advice."""

    def __init__(self, *, may_be_agent: bool = True) -> None:
        message = "this port requires HTTPS: use https:// in the URL, also in the settings of any reverse proxy"
        if may_be_agent:
            message += (
                ". For an agent, change ACME_MANAGER_URL in /etc/default/acme-manager-client. If the host does not "
                "trust the server's certificate, add --client.tls-pinned-key=… to FLAGS in that file, with the value "
                "of tls_key from the server's log. Then restart the agent"
            )
        super().__init__(message)


class ConnectionUnencrypted(InputRejected):
    """A secret would cross the network without TLS. `action` says what the server refuses."""

    def __init__(self, action: str = "sends no private key or backup") -> None:
        super().__init__(
            f"the server {action} over plain HTTP. Use an https:// URL. If a proxy terminates "
            "TLS, make the proxy send the header 'X-Forwarded-Proto: https'. If the network is encrypted, set "
            "`tls.allow_plain_http: true` in the server's config.yml"
        )


class ConfigInvalid(InputRejected):
    """The configuration can't be used.

    `validation_errors` lists all reasons. An error about a whole file has that file as its location.
    """

    def __init__(self, source: str, validation_errors: Sequence[ValidationError]) -> None:
        super().__init__(f"{source}: " + "; ".join(map(str, validation_errors)))
        self.source = source
        self.validation_errors = tuple(
            error if error.where else ValidationError(source, error.message) for error in validation_errors
        )

    @property
    def error_lines(self) -> str:
        """One line for each validation error. An error without a location is prefixed with the source."""
        return "\n".join(str(error) if error.where else f"{self.source}: {error}" for error in self.validation_errors)

    @property
    def is_in_file(self) -> bool:
        """Whether the errors are in a file rather than in flags."""
        return self.source != COMMAND_LINE_SOURCE


def make_flag_error(flag: str, message: str) -> ConfigInvalid:
    """Return the error for an invalid flag, or for the environment variable that replaces the flag."""
    return ConfigInvalid(COMMAND_LINE_SOURCE, [ValidationError(flag, message)])


def make_setting_error(setting: str, message: str) -> ConfigInvalid:
    """Return the error for an invalid setting: a flag, which begins with a dash, or a key of `config.yml`."""
    return (
        make_flag_error(setting, message)
        if setting.startswith("-")
        else ConfigInvalid(CONFIG_FILE_SOURCE, [ValidationError(setting, message)])
    )


class BackupInvalid(InputRejected):
    """A backup can't be restored: the file is damaged, is not a backup, or was written by a newer release."""


class RecordTooLarge(AcmeManagerError):
    """Vault refuses a record for its size or structure, and always will; the message names the limit."""


class AccessDenied(AcmeManagerError):
    """The caller is not authorized to make the request."""


class NotAuthenticated(AccessDenied):
    """The caller could not be identified."""


class SecretSuperseded(NotAuthenticated):
    """The caller has sent an earlier secret of a valid token."""


class TokenExpired(NotAuthenticated):
    """The caller has sent the newest secret of a token that has expired."""


class UserSuspended(NotAuthenticated):
    """An invited user has sent the correct API key, but a restore has ended that key."""

    def __init__(self) -> None:
        super().__init__(
            "your API key no longer works, because the server was restored from a backup: ask an administrator for a "
            "new invitation link"
        )


class LoginFailed(NotAuthenticated):
    """The OpenID Connect provider did not authenticate anyone, or its response can't be trusted."""


class LoginDenied(AccessDenied):
    """The OpenID Connect provider authenticated a user to whom the configuration grants no rights."""


class MissingScope(AccessDenied):
    """The token is valid but lacks a scope."""

    def __init__(self, scope: str) -> None:
        super().__init__(f"invalid scope, missing '{scope}' scope")


class AdministratorsOnly(AccessDenied):
    """An owner requested something that only administrators may see."""

    def __init__(self, message: str = "") -> None:
        super().__init__(
            message or "only administrators may see this; log in as an administrator, or use an admin API key"
        )


class ReadOnlyRole(AccessDenied):
    """An administrator with a read-only role tried to make a change or to read a secret."""

    def __init__(self) -> None:
        super().__init__("your role is read-only: you can't make changes or read secrets")


class FormRejected(AccessDenied):
    """A form was not submitted from one of this application's pages, or not in the current session."""


class CsrfTokenInvalid(FormRejected):
    """A form lacks the CSRF token of the session in which it was submitted."""

    def __init__(self, reason: str = "the form was opened before you logged in, or on another site") -> None:
        super().__init__(f"the form's CSRF token is missing or invalid: {reason}")


class NameNotAllowed(AccessDenied):
    """The token's allow-lists do not include a name or an issuer."""

    def __init__(self, message: str, name: str) -> None:
        super().__init__(message)
        self.name = name


class QuotaReached(NameNotAllowed):
    """A team can't have another certificate, whatever its names are."""


class NameOnHold(NameNotAllowed):
    """A name gets no certificate until an administrator has reviewed a restore of storage."""

    runbook_key = "restore review"


class ApprovalRequired(NameNotAllowed):
    """A name is protected by another team, which has not approved it."""


class ApprovalPending(ApprovalRequired):
    """A name is protected by another team, and approval requests were sent.

    `ids` are the IDs of the approval requests. `new_names` are the names that had no pending request before.
    """

    def __init__(self, message: str, name: str, *, ids: Sequence[str], new_names: Sequence[str]) -> None:
        super().__init__(message, name)
        self.ids = ids
        self.new_names = new_names


class RateLimited(AcmeManagerError):
    """Too many requests."""

    retry_after: float

    def __init__(self, message: str, retry_after: float) -> None:
        super().__init__(message)
        self.retry_after = retry_after


class Unavailable(AcmeManagerError):
    """A dependency does not respond. Retrying later may help."""

    retry_after: float

    def __init__(self, message: str, retry_after: float = 5.0) -> None:
        super().__init__(message)
        self.retry_after = retry_after


class NodeBusy(Unavailable):
    """The node has reached its limit of concurrent requests, in total or for this owner."""

    def __init__(self, message: str) -> None:
        super().__init__(message, 10.0)


class StateNotCurrent(Unavailable):
    """This node can't confirm that its copy of a record is current, so it neither accepts nor refuses a request."""

    def __init__(self, message: str) -> None:
        super().__init__(message, 1.0)


class StorageUnavailable(Unavailable):
    """Vault is unreachable or sealed, or does not respond in time."""


class StillStarting(StorageUnavailable):
    """This node is still loading certificates from storage.

    `loaded_count` of about `expected_count` certificates are loaded. An `expected_count` of 0 means unknown.
    """

    def __init__(self, loaded_count: int, expected_count: int = 0) -> None:
        self.progress_text = (
            f"{loaded_count:,} of {expected_count:,} certificates"
            if expected_count
            else f"{loaded_count:,} certificates so far"
        )
        super().__init__(f"certificates and tokens have not all been read from storage yet: {self.progress_text}", 2.0)
        self.loaded_fraction = loaded_count / expected_count if expected_count else None


class WrongStorage(StorageUnavailable):
    """This node's storage is not the cluster's storage, or this release is too old for the stored data."""

    runbook_key = "wrong storage"


class StorageDenied(Unavailable):
    """Vault returns 403: the policy of our AppRole lacks a capability, which the message names."""

    runbook_key = "rights"


class StorageLoginRefused(StorageDenied):
    """Vault rejects our AppRole credentials."""

    runbook_key = "login refused"


class EmbeddedStorageFailed(AcmeManagerError):
    """Embedded storage can't start or continue. The message is meant for the operator at the terminal."""


class EmbeddedStorageUnusable(EmbeddedStorageFailed):
    """Retrying can't help: the installation, the folder or the secret of embedded storage is invalid."""


class IssuerUnavailable(Unavailable):
    """The CA can't be reached, gives no ACME response, or reports a server error."""


class OrderInProgress(IssuerUnavailable):
    """The CA is still processing an order. The order continues in the background, and the same request joins it."""


class OrderWaitsForHost(OrderInProgress):
    """An order continues once the host that holds the certificate's key has sent a CSR. `wait` is a CsrWait."""

    runbook_key = "waiting for CSR"

    def __init__(self, message: str, retry_after: float, wait: msgspec.Struct) -> None:
        super().__init__(message, retry_after)
        self.wait = wait


class RevocationPending(IssuerUnavailable):
    """The CA has not confirmed a revocation. The request is stored, and the leader repeats it."""

    PREFIX = "the revocation is pending"

    def __init__(self, cause: AcmeManagerError) -> None:
        super().__init__(f"{self.PREFIX}, and the server keeps retrying it: {cause}", 60.0)
        self.cause = cause


class OrderStalled(IssuerUnavailable):
    """The CA responds, but has not finished an order in time."""

    runbook_key = "CA stalled"


class AcmeDirectoryUnavailable(IssuerUnavailable):
    """The CA's ACME directory can't be fetched."""


class IdentityProviderUnavailable(Unavailable):
    """The OpenID Connect provider can't be reached, or returns nothing usable."""


class ClusterNotReady(Unavailable):
    """This node has just started, and has not yet found the other nodes or received their state."""

    runbook_key = "joining"


class NoQuorum(Unavailable):
    """This node can't reach a majority of the voters: it serves reads, but accepts no writes."""

    runbook_key = "quorum"


class NotLeader(Unavailable):
    """Another node is the leader, or there is none yet. `leader` is its name, if known."""

    def __init__(self, message: str, leader: str | None = None) -> None:
        super().__init__(message, 1.0)
        self.leader = leader


OUTCOME_UNKNOWN_ADVICE = (
    "The request may or may not have been carried out: check the result before you send the request again"
)


class OutcomeUnknown(Unavailable):
    """The leader or storage received a request and did not respond: it may or may not have been carried out."""


class AcmeProblemDocument(msgspec.Struct, frozen=True):
    """A CA's problem document (RFC 8555 section 6.7), with its subproblems."""

    type: str
    detail: str = ""
    status: int | None = None
    identifier: str = ""
    subproblems: tuple[AcmeProblemDocument, ...] = ()

    @property
    def code(self) -> str:
        """The last part of an ACME error type: `rateLimited`, `caa`, `dns`."""
        return self.type.removeprefix("urn:ietf:params:acme:error:")

    def __str__(self) -> str:
        prefix = f"{self.identifier}: " if self.identifier else ""
        text = f"{prefix}{self.detail} ({self.type})" if self.detail else f"{prefix}{self.type}"
        return "; ".join([text, *map(str, self.subproblems)])


class IssuanceFailed(AcmeManagerError):
    """The order ended without a certificate. `problem` is the CA's problem document, if there is one."""

    certificate_key: str = ""
    """The key of the ordered certificate, if known."""

    def __init__(
        self, message: str, problem: AcmeProblemDocument | None = None, *, unvalidated_names: Iterable[str] = ()
    ) -> None:
        super().__init__(message)
        self.problem = problem
        self.unvalidated_names = frozenset(unvalidated_names)  # without `*.`, if `problem` does not list them


class OrderLost(IssuanceFailed):
    """This order can't succeed, but a new one may."""


class DomainValidationFailed(IssuanceFailed):
    """The CA has checked a challenge, and did not accept it. `problem` is the challenge's error."""


class ValidationStalled(DomainValidationFailed):
    """The CA has left the validation of some of an order's names open for too long, without reporting an error."""


class DnsRecordMissed(DomainValidationFailed):
    """The CA has not found a TXT record that the propagation check had seen."""

    runbook_key = "record missed"


class AcmeClientLost(IssuanceFailed):
    """The ACME client for which the order was placed has not reconnected. The CA is not at fault."""

    runbook_key = "client"


class AccountRefused(IssuanceFailed):
    """The CA does not accept our account, or refuses to register one: every order there would fail."""


class PrivateCaFault(IssuanceFailed):
    """A private CA can't sign any request: its CA certificate, its key, the role or a permission is missing."""


class PkiRequestTooLarge(IssuanceFailed):
    """A request to a PKI engine exceeds a size limit of Vault or OpenBao. The message names the setting."""


class PrivateCaRefused(IssuanceFailed):
    """The role of a private CA does not allow this request."""

    runbook_key = "private CA refused"


class RevocationFailed(IssuanceFailed):
    """The published CRL of a private CA does not list a certificate that was to be revoked."""


class CertificateRejected(IssuanceFailed):
    """A certificate has failed the version check. `chain` is its PEM text if its CA has to revoke it.

    `ca_at_fault` is false if the request itself has to change, so that no fallback CA is asked.
    """

    def __init__(self, message: str, chain: str, *, ca_at_fault: bool = True) -> None:
        super().__init__(message)
        self.chain = chain
        self.ca_at_fault = ca_at_fault


class StaleOrder(CertificateRejected):
    """The CA has answered with the certificate of an earlier request, so a new order may succeed."""


class OrderHeld(IssuanceFailed):
    """No order was placed, because its certificate would fail the version check."""


class IssuanceTimedOut(IssuanceFailed):
    """The order was not completed in the time allowed for an issuance."""


class HostCsrTimedOut(IssuanceFailed):
    """The host that holds a certificate's key has not sent the CSR for an order in time."""


class IssuerRateLimited(IssuanceFailed):
    """The CA returned `rateLimited`. `retry_after` is the CA's own value in seconds, if it gave one."""

    def __init__(
        self, message: str, problem: AcmeProblemDocument | None = None, retry_after: float | None = None
    ) -> None:
        super().__init__(message, problem)
        self.retry_after = retry_after


class BudgetSpent(IssuerRateLimited):
    """The CA was not contacted, because a configured limit is reached, or the CA's retry time has not passed."""


class OrderRejectedByHook(AcmeManagerError):
    """A configured hook rejected an order, or could not be run. The CA was not contacted."""


class HookFailed(OrderRejectedByHook):
    """A configured hook could not be run or timed out, so it has not judged the order."""

    runbook_key = "hook failed"


class ChallengeFailed(AcmeManagerError):
    """A challenge could not be made visible to the CA, or could not be removed again."""


class DnsFailed(ChallengeFailed):
    """A DNS record could not be written, removed or looked up. `server` is the one that failed, if any.

    `cause` is the kind of problem, if it is known. Providers report `credentials`, `zone`, `unavailable` or `input`.
    The other causes are `dnssec` (a resolver rejects a zone's signatures), `signature` (the TSIG signature of a
    response is missing or wrong), `clock` (TSIG times differ) and `propagation` (a written record is not visible).

    `outcome_unknown` means that the record may have been changed, even if the cause is a refusal. `moved_names` are the
    names of an order whose zones have left the DNS provider, although the credentials work.
    """

    def __init__(
        self,
        message: str,
        server: str = "",
        cause: str = "",
        retry_after: float | None = None,
        *,
        outcome_unknown: bool = False,
        moved_names: tuple[str, ...] = (),
    ) -> None:
        super().__init__(message)
        self.moved_names = moved_names
        self.server = server
        self.cause = cause
        self.retry_after = retry_after
        self.outcome_unknown = outcome_unknown

    @property
    def is_refusal(self) -> bool:
        """Whether the provider rejects the credentials or the zone, so that a retry is pointless."""
        return self.cause in {"credentials", "zone"}


class DnsTestPostponed(Unavailable):
    """A DNS test has spent its time waiting for orders, and says nothing about the credentials."""


class DnsCredentialsMissing(DnsFailed):
    """No DNS credentials that the request may use include the zone of a record, so no provider was asked."""

    runbook_key = "no DNS credentials"

    def __init__(self, message: str) -> None:
        super().__init__(message, cause="zone")
