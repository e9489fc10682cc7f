"""The messages of a host migration: the host proposes certificates, a person decides, and the server orders them.

The host authenticates its proposal with the enrollment token, and every later request with a secret of its own choice.
All texts from the host are untrusted.
"""

from __future__ import annotations

import enum

import attrs
import msgspec

from acme_manager.domain.hosts.key_exchange import CsrRequest

MIGRATION_FLAG = "migrate"
"""The flag of `acme-manager-client setup` that the install script sets for a command without a certificate."""
STOP_OLD_CLIENT_FLAG = "stop-old-client"
STOP_OLD_CLIENT_COMMAND = f"sudo acme-manager-client setup --{STOP_OLD_CLIENT_FLAG}"
NO_CERTIFICATE_REASON = "the site has no certificate for these names"
"""Why an agent leaves a plain HTTP site unselected."""
MAX_PROPOSED_CERTIFICATES = 100
MAX_PROPOSED_NAMES = 1000
MAX_PROPOSAL_BYTES = 128 * 1024
MAX_MIGRATION_TEXT_CHARACTERS = 1000  # the server truncates longer texts
MIN_MIGRATION_SECRET_CHARACTERS = 32
MAX_MIGRATION_WAIT_SECONDS = 20

UNVERIFIED_NAMES_ERROR = "the server has not recently verified that"  # agents recognize this phrase: never change it


class MigrationState(enum.StrEnum):
    """The progress of a host migration.

    `finished` means that the host has reported on each selected certificate. `ended` means that work remains, but the
    host or a responsible person has lost access. The host gets status 403 instead of that state.
    """

    WAITING_FOR_HOST = "waiting_for_host"
    PROPOSED = "proposed"
    DECLINED = "declined"
    CONFIRMED = "confirmed"
    FINISHED = "finished"
    ENDED = "ended"


class OrderState(enum.StrEnum):
    """The progress of one certificate on the server."""

    NOT_ORDERED = "not_ordered"
    ORDERING = "ordering"
    AWAITING_APPROVAL = "awaiting_approval"
    ISSUED = "issued"
    FAILED = "failed"


class SwitchOutcome(enum.StrEnum):
    """What became of one certificate on the host."""

    MIGRATED = "migrated"
    MANUAL_STEP = "manual_step"  # installed, but a person has to configure the service
    NOT_MIGRATED = "not_migrated"
    UNDONE = "undone"


@attrs.frozen(kw_only=True)
class CurrentCa:
    """The CA that has issued a host's current certificate.

    - `key_id`: the certificate's authority key identifier, in hexadecimal.
    - `acme_host`: the host and any port of the ACME server at which the old client orders the certificate.
    - `is_private`: true if the host trusts the CA, but the certificate is in no Certificate Transparency log.
    """

    name: str = ""
    key_id: str = ""
    acme_host: str = ""
    is_private: bool = False


@attrs.frozen(kw_only=True)
class ProposedCertificate:
    """A certificate that a host proposes.

    - `key`: the host's own identifier, which is unique in the proposal.
    - `names`: the primary name comes first.
    - `key_type`: such as `ec256`; empty for the server's default.
    - `used_by`: the sites and services that will get the certificate.
    - `old_client`: the ACME client that renews the current certificate, such as `certbot`.
    - `replaces_trusted`: true if the current certificate is not a staging or self-signed certificate.
    - `unselected_reason`: why the certificate is not selected by default. The server adds its own reasons.
    - `reuse_key`, `profile`: the old client's settings, which the new certificate gets too.
    - `requires_profile`: true if the old client accepts no other profile.
    - `current_ca`: is compared with the issuer's CA, and is not stored.
    - `stops`: the renewals and hooks that will stop.
    - `key_sha256`: the hash of the public key that the host has generated for the certificate, as in a TLSA record.
    - `replaced_uid`: the UID of the certificate that one of the host's entries installs, and whose key another token
      holds. That entry gets this certificate instead.
    - `changed_uid`: only from `sync`: the UID of the host's existing certificate that gets `names`.
    """

    key: str = ""
    names: tuple[str, ...] = ()
    key_type: str = ""
    used_by: tuple[str, ...] = ()
    old_client: str = ""
    replaces_trusted: bool = False
    unselected_reason: str = ""
    reuse_key: bool = False
    profile: str = ""
    requires_profile: bool = False
    current_ca: CurrentCa | None = None
    stops: tuple[str, ...] = ()
    changed_uid: str = ""
    key_sha256: str = ""
    replaced_uid: str = ""

    @property
    def is_migration(self) -> bool:
        """Whether the names already have a certificate from another source, which this certificate replaces."""
        return bool(self.old_client) or self.replaces_trusted


@attrs.frozen(kw_only=True)
class HostProposal:
    """The certificates that a host proposes.

    - `searched`: where the host has searched for other users of the current certificates' files.
    - `notes`: other changes to the host that the confirmation covers.
    - `holds_keys`: true if the agent can hold the keys of its certificates. Other agents get keys from the server.
    """

    certificates: tuple[ProposedCertificate, ...] = ()
    searched: tuple[str, ...] = ()
    notes: tuple[str, ...] = ()
    holds_keys: bool = False


@attrs.frozen(kw_only=True)
class ProposalParams:
    """An enrollment token (`code`), and the `proposal` of a `host`. Without a proposal, nothing is changed.

    `secret` is a random text of at least 32 characters, which authenticates the host's later requests.
    `machine_id` is as in the host's reports. A `draft` is a proposal that the server only examines.
    """

    code: str = attrs.field(default="", repr=False)
    secret: str = attrs.field(default="", repr=False)
    host: str = ""
    machine_id: str = ""
    proposal: HostProposal | None = None
    draft: HostProposal | None = None


@attrs.frozen(kw_only=True)
class MigrationCredentials:
    """The `id` of a migration, and the `secret` that the host has sent with its proposal."""

    id: str = ""
    secret: str = attrs.field(default="", repr=False)


@attrs.frozen(kw_only=True)
class MigrationStatusParams(MigrationCredentials):
    """The `id` and `secret` of a migration. `wait` is the longest wait for the decision or the orders, in seconds."""

    wait: int = 0


@attrs.frozen(kw_only=True)
class MigrationOrderParams(MigrationCredentials):
    """The `id` and `secret` of a migration, and the `keys` of the selected certificates to order.

    `csrs` has the answer to each certificate's `csr_request`, as PEM in base64, by key. With `probes_names`, a
    confirmed order with HTTP-01 fails before it reaches the CA if the server finds that a name points elsewhere.
    """

    keys: tuple[str, ...] = ()
    csrs: dict[str, str] = attrs.field(factory=dict)
    probes_names: bool = False


@attrs.frozen(kw_only=True)
class SwitchResult:
    """What became of the certificate `key`: `migrated`, `manual_step`, `not_migrated` or `undone`, with any reason."""

    key: str = ""
    outcome: str = ""
    detail: str = ""


@attrs.frozen(kw_only=True)
class MigrationResultParams(MigrationCredentials):
    """The `id` and `secret` of a migration, and the `results` of selected certificates.

    `host` and `machine_id` are as in the sender's reports.
    """

    results: tuple[SwitchResult, ...] = ()
    host: str = ""
    machine_id: str = ""


class SelectedCertificate(msgspec.Struct, frozen=True, kw_only=True):
    """A certificate that a person has selected, as the host sees it.

    - `names`: without the names that the person has dropped.
    - `route_names`: the names whose HTTP-01 challenges the host has to pass to the server.
    - `reused`: true if the host receives an existing certificate: with its key, or reissued for the host's key.
    - `csr_request`: the CSR to send with the order, or (`is_awaited`) that the running order of a change waits for.
    - `error`: why the order has failed or waits for approval, with the fix.
    - `is_key_refused`: true if the order has failed because of the CSR's key, so that another order needs a new key.
    - `needs_route`: true if the certificate is issued, and the built-in HTTP-01 responder validates its names. Unlike
      `route_names`, this also applies to names whose challenges already reach the server.
    - `previous_names`: the names from before a sync has changed the certificate; empty once an undo has restored them.
    - `uid`, `key_type`, `reuse_key` and `entry` (for `client-config.yml`) are set once the certificate is issued.
    """

    key: str
    names: tuple[str, ...]
    route_names: tuple[str, ...] = ()
    reused: bool = False
    order: OrderState = OrderState.NOT_ORDERED
    error: str = ""
    is_key_refused: bool = False
    uid: str = ""
    key_type: str = ""
    reuse_key: bool = False
    entry: dict[str, str | int | bool] = {}
    needs_route: bool = False
    previous_names: tuple[str, ...] = ()
    csr_request: CsrRequest | None = None


class MigrationStatus(msgspec.Struct, frozen=True, kw_only=True):
    """A migration, as the host sees it.

    - `staging`: true if the issuer is a staging CA.
    - `given_names`: the names of each certificate that was confirmed in advance.
    - `confirmation_url`: the page on which a person confirms the proposal.
    - `certificates`: the selected certificates; empty before the confirmation.
    - `dropped_names`: the names that the confirming person has left out by name, also of unselected certificates.
    - `warnings`: why names that were given in advance get no certificate.
    - `unselected_reasons`: by key, why certificates of the proposal or draft are not selected by default.
    - `key_types`: by key, the type of key that the host has to generate, if the server decides that type.
    - `server_keys`: the keys of the proposed certificates whose private keys are, or will be, on the server.
    - `held_uids`: only without a proposal: the certificates whose private keys stay with the token that was sent.
    - `lacks_heartbeat`: true if the server calls no heartbeat monitor.
    - `deleted_uids`: the certificates that the server has deleted, because a `sync` has removed them from the host.
    - `token`: the host's new API token, only in the response that creates the token.
    """

    id: str
    state: MigrationState
    owner: str
    issuer: str
    staging: bool = False
    given_names: tuple[tuple[str, ...], ...] = ()
    confirmation_url: str = ""
    certificates: tuple[SelectedCertificate, ...] = ()
    dropped_names: tuple[str, ...] = ()
    warnings: tuple[str, ...] = ()
    unselected_reasons: dict[str, str] = {}
    key_types: dict[str, str] = {}
    server_keys: tuple[str, ...] = ()
    held_uids: tuple[str, ...] = ()
    lacks_heartbeat: bool = False
    deleted_uids: tuple[str, ...] = ()
    token: str = ""
