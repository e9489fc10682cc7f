"""The configured CAs: lookup by name, the choice of challenge solvers, and opening and closing on reloads."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import AbstractAsyncContextManager, asynccontextmanager, suppress

import attrs
import msgspec
import structlog
import trio

from acme_manager.common.config.http_stores import HttpStoreConfig
from acme_manager.common.config.model import AUTO, VAULT_PKI, Config, IssuerConfig
from acme_manager.common.errors import (
    AcmeManagerError,
    ConfigInvalid,
    DnsFailed,
    InvalidRequest,
    StorageDenied,
    StorageUnavailable,
    ValidationError,
)
from acme_manager.common.ports.challenges import ChallengeSolver
from acme_manager.common.ports.issuance import Issuer, IssuerMetadata
from acme_manager.domain.certificates.certificate import IMPORTED_ISSUER, Certificate, StoredCertificate
from acme_manager.domain.certificates.confusables import format_did_you_mean
from acme_manager.domain.certificates.keys import can_authenticate_clients
from acme_manager.domain.certificates.names import validate_names_share_challenge_type
from acme_manager.domain.orders.http_challenge import STORED_BUILTIN
from acme_manager.domain.versions.model import IssuingCa
from acme_manager.server.dns.challenge import build_txt_record_name
from acme_manager.server.dns.solver_factory import DnsSolverFactory
from acme_manager.server.issuance.issuer import AcmeIssuer, collect_issuer_settings
from acme_manager.server.issuance.manual import ManualIssuer
from acme_manager.server.services.issuers.ca_identity import identify_ca
from acme_manager.server.services.issuers.solvers import DnsChallengeMethods, NullSolver

NO_ISSUER_MESSAGE = "this server has no issuer yet: an administrator must add an issuer first"


class ConfiguredIssuer(msgspec.Struct, frozen=True):
    """One `issuer.<name>`: its settings, and the CA behind them."""

    config: IssuerConfig
    issuer: Issuer


class IssuerRegistry:
    """Issuers by name, and solvers by the name that a request or an issuer specifies."""

    def __init__(
        self,
        issuers: Mapping[str, ConfiguredIssuer],
        *,
        http_solver: Callable[[str, HttpStoreConfig | None], ChallengeSolver],
        dns_solver: Callable[[str, str], ChallengeSolver],  # takes a dns_challenge and an owner
        dns: DnsSolverFactory | None = None,  # for the automatic choice of a challenge
    ) -> None:
        self._issuers = issuers
        self._http_solver = http_solver
        self._dns_solver = dns_solver
        self._dns = dns

    def names(self) -> list[str]:
        """Return the configured names, sorted."""
        return sorted(self._issuers)

    def replace_all(self, issuers: Mapping[str, ConfiguredIssuer]) -> None:
        """Replace all issuers with these."""
        self._issuers = issuers

    def with_settings(self, configs: Mapping[str, IssuerConfig], methods: DnsChallengeMethods) -> IssuerRegistry:
        """Return a copy in which issuers and DNS credentials are edited or deleted, to preview that change."""
        return IssuerRegistry(
            {name: ConfiguredIssuer(configs[name], self.get(name)) for name in self._issuers if name in configs},
            http_solver=self._http_solver,
            dns_solver=methods.create_solver,
            dns=methods.dns,
        )

    def is_current(self, name: str, issuer: Issuer) -> bool:
        """Return True if the name currently refers to this issuer object."""
        return name in self._issuers and self._issuers[name].issuer is issuer

    def get(self, name: str) -> Issuer:
        """Return the CA of that name. Raises InvalidRequest."""
        return ManualIssuer() if self.is_manual(name) else self._get_configured(name).issuer

    def is_manual(self, name: str) -> bool:
        """Return True for the built-in issuer of imported certificates. A configured issuer can have its name."""
        return name == IMPORTED_ISSUER and name not in self._issuers

    def is_private_ca(self, name: str) -> bool:
        """Return True if the issuer is a private CA, which signs without validating names."""
        return name in self._issuers and self._issuers[name].config.type == VAULT_PKI

    def get_max_concurrent_revocations(self, name: str) -> int:
        """Return how many revocations an issuer's CA gets at once."""
        if name not in self._issuers:
            return 1
        if self.is_private_ca(name) and not self._issuers[name].config.max_orders:
            return _MAX_CONCURRENT_PRIVATE_REVOCATIONS
        return self._issuers[name].issuer.max_concurrent_orders

    def is_private_client_certificate(self, stored: StoredCertificate) -> bool:
        """Return True for a private CA's certificate that can log in as a client, until it is revoked."""
        return self.is_private_ca(stored.certificate.actual_issuer) and can_authenticate_clients(stored.cert)

    def find_ca(self, name: str) -> IssuingCa | None:
        """Return the CA that an issuer uses; None if the issuer is not configured."""
        return identify_ca(self._issuers[name].config) if name in self._issuers else None

    def choose_profile(self, name: str, requested_profile: str) -> str:
        """Return the profile that an order at an issuer has, given the certificate's own `profile`."""
        issuer = self._issuers.get(name)
        return issuer.config.choose_profile(requested_profile) if issuer else requested_profile

    async def try_fetch_info(self, name: str, timeout: float) -> IssuerMetadata | None:
        """Return a CA's metadata; None on an error or after `timeout` seconds. Its health check reports the reason."""
        with trio.move_on_after(timeout) as scope, suppress(AcmeManagerError):
            return await self.get(name).fetch_metadata(scope.deadline)
        return None

    async def has_registered_account(self, name: str) -> bool:
        """Return True if an issuer has an ACME account. Raises InvalidRequest, StorageUnavailable."""
        issuer = self.get(name)
        return isinstance(issuer, AcmeIssuer) and await issuer.accounts.is_registered()

    async def is_without_ari(self, name: str) -> bool:
        """Return True if a CA is known to have no renewal information, so that it does not announce revocations."""
        issuer_info = await self.try_fetch_info(name, _CA_REQUEST_TIMEOUT_SECONDS)
        return issuer_info is not None and not issuer_info.renewal_info

    def solver_for(self, certificate: Certificate) -> ChallengeSolver:
        """Return the solver for a certificate: its own choice, else the issuer's. Raises InvalidRequest."""
        dns, http = self.select_challenges(certificate)
        if dns:
            return self.create_dns_solver(dns, certificate.owner)
        return self._get_http_solver(http, certificate.issuer) if http else NullSolver()

    def create_dns_solver(self, dns_challenge: str, owner: str) -> ChallengeSolver:
        """Return the DNS solver for an owner's certificate. Raises InvalidRequest, ConfigInvalid."""
        return self._dns_solver(dns_challenge, owner)

    def _get_http_solver(self, http_challenge: str, issuer_name: str) -> ChallengeSolver:
        issuer = self._issuers.get(issuer_name)
        return self._http_solver(http_challenge, issuer.config.http_challenge_config if issuer else None)

    def select_challenges(self, certificate: Certificate) -> tuple[str, str]:
        """Like `resolve_challenges`, but raise InvalidRequest unless the challenge can validate all names."""
        dns, http = self.resolve_challenges(certificate)
        if not (dns or http):
            return "", ""
        validate_names_share_challenge_type(certificate.identifiers)
        if dns:
            try:
                for identifier in certificate.identifiers:
                    build_txt_record_name(identifier)
            except DnsFailed as error:
                raise InvalidRequest(str(error), "dns_challenge") from error
            return dns, ""
        self._get_http_solver(http, certificate.issuer)
        if any(identifier.wildcard for identifier in certificate.identifiers):
            raise InvalidRequest(
                "a wildcard requires dns-01: set the certificate's dns_challenge (in the web UI: More options, "
                "Challenge) to a provider that the DNS providers page shows as configured (`acme-manager dns show`)",
                "http_challenge",
            )
        return "", http

    def resolve_challenges(self, certificate: Certificate) -> tuple[str, str]:
        """Return the effective `dns_challenge` and `http_challenge`, one of which is empty. Raises InvalidRequest.

        Both are empty for a private CA and for imported certificates, which need no challenge.
        """
        if self.is_private_ca(certificate.issuer) or self.is_manual(certificate.issuer):
            return "", ""
        if certificate.dns_challenge or certificate.http_challenge:
            return certificate.dns_challenge, certificate.http_challenge
        config = self._get_configured(certificate.issuer).config
        if config.selects_challenge:
            return (AUTO, "") if self._prefers_dns_challenge(certificate) else ("", STORED_BUILTIN)
        if not (config.dns_challenge or config.http_challenge):
            raise InvalidRequest(
                f"issuer '{config.name}' has no default challenge: specify a 'dns_challenge' or an 'http_challenge'",
                "dns_challenge",
            )
        return config.dns_challenge, config.http_challenge

    def uses_builtin_http01(self, certificate: Certificate) -> bool:
        """Return True if the HTTP-01 challenges of the certificate's next order have to reach this server."""
        with suppress(InvalidRequest):  # the order reports the error
            _, responder = self.resolve_challenges(msgspec.structs.replace(certificate, issuer=certificate.next_issuer))
            return responder == STORED_BUILTIN
        return False

    async def refresh_automatic_challenge(self, certificate: Certificate) -> None:
        """Look up the CNAME delegations on which the automatic choice of a certificate's challenge depends."""
        if certificate.dns_challenge or certificate.http_challenge or self.is_private_ca(certificate.issuer):
            return
        issuer = self._issuers.get(certificate.issuer)
        if self._dns is not None and issuer is not None and issuer.config.selects_challenge:
            with suppress(InvalidRequest):  # invalid names, which `solver_for` reports
                await self._dns.look_up_delegations(certificate.identifiers, certificate.owner)

    def _prefers_dns_challenge(self, certificate: Certificate) -> bool:
        identifiers = certificate.identifiers
        return any(identifier.wildcard for identifier in identifiers) or all(
            self._dns is not None and self._dns.can_validate(identifier.value, certificate.owner)
            for identifier in identifiers
        )

    def _get_configured(self, name: str) -> ConfiguredIssuer:
        if not self._issuers:
            raise InvalidRequest(NO_ISSUER_MESSAGE, "issuer")
        try:
            return self._issuers[name]
        except KeyError:
            configured_names = " ".join(self.names())
            suggestion = format_did_you_mean(name, self.names())
            raise InvalidRequest(
                f"invalid issuer '{name}' must be one of [{configured_names}]{suggestion}", "issuer"
            ) from None


_log = structlog.get_logger(__name__)

_MAX_CONCURRENT_PRIVATE_REVOCATIONS = 256  # concurrent revocations share one rebuild of the CRL

_ACCOUNT_READ_TIMEOUT_SECONDS = 5.0  # a new configuration waits this long for storage
_CA_REQUEST_TIMEOUT_SECONDS = 60.0  # for everything that is not an order, such as a health check

IssuerOpener = Callable[[IssuerConfig, Config], AbstractAsyncContextManager[Issuer]]
"""Opens a CA for the duration of a block. Raises ConfigInvalid."""


@attrs.define(eq=False)
class _OpenIssuer:
    """An open issuer."""

    configured: ConfiguredIssuer
    settings_key: object  # the issuer is reopened only if this changes
    close_requested: trio.Event = attrs.field(factory=trio.Event)
    grace_seconds: float = 0.0  # how long it stays open after `close_requested` is set

    def request_close(self, grace_seconds: float = 0.0) -> None:
        self.grace_seconds = grace_seconds
        self.close_requested.set()


class IssuerPool:
    """Opens and closes CAs as the configuration changes. Removed issuers finish their orders first.

    The pool owns the open issuers, each in its own task in `nursery`; `issuers` has the issuers in use.

    `on_replaced` is called with each name that now refers to another issuer, or to none. `on_closed` is called with
    each name that is no longer configured, once its last issuer has been closed.
    """

    def __init__(
        self,
        nursery: trio.Nursery,
        issuers: IssuerRegistry,
        open_issuer: IssuerOpener,
        *,
        on_replaced: Callable[[str], None],
        on_closed: Callable[[str], None],
    ) -> None:
        self.issuers = issuers
        self._nursery = nursery
        self._open_issuer = open_issuer
        self._on_replaced = on_replaced
        self._on_closed = on_closed
        self._open_issuers: dict[str, _OpenIssuer] = {}

    async def start(self, config: Config) -> None:
        """Open the issuers that are configured at the start. Raises ConfigInvalid."""
        self._put_into_use(
            {name: await self._nursery.start(self._keep_issuer_open, name, config) for name in config.issuers}
        )

    @asynccontextmanager
    async def prepare_reconfiguration(self, old: Config, new: Config) -> AsyncIterator[Callable[[], None]]:
        """Open new and changed issuers, and yield a function that puts them into use.

        The replaced issuers stay open for as long as an order may take. Raises ConfigInvalid, also if an account can't
        be read, unless that is due to storage.
        """
        unchanged = {
            name: open_issuer
            for name, open_issuer in self._open_issuers.items()
            if open_issuer.settings_key == collect_issuer_settings(name, new)
        }
        opened: dict[str, _OpenIssuer] = {}
        unused = opened
        deadline = trio.current_time() + _ACCOUNT_READ_TIMEOUT_SECONDS

        def commit() -> None:
            nonlocal unused
            unused = {}
            previous = self._open_issuers
            self._put_into_use({**unchanged, **opened})
            for name in (previous.keys() | opened.keys()) - unchanged.keys():
                self._on_replaced(name)
            for name in previous.keys() - unchanged.keys():
                previous[name].request_close(max(old.common.cert_timeout, _CA_REQUEST_TIMEOUT_SECONDS) + 1)

        try:
            for name in new.issuers.keys() - unchanged.keys():
                opened[name] = await self._nursery.start(self._keep_issuer_open, name, new)
                # A stored issuer must not block the other stored entries. Its health check reports the account.
                if not new.issuers[name].is_stored:
                    await _verify_account_readable(name, opened[name].configured.issuer, deadline)
            yield commit
        finally:
            for open_issuer in unused.values():
                open_issuer.request_close()

    def _put_into_use(self, open_issuers: dict[str, _OpenIssuer]) -> None:
        self._open_issuers = open_issuers
        self.issuers.replace_all({name: open_issuer.configured for name, open_issuer in open_issuers.items()})

    async def _keep_issuer_open(
        self, name: str, full_config: Config, *, task_status: trio.TaskStatus[_OpenIssuer]
    ) -> None:
        config = full_config.issuers[name]
        async with self._open_issuer(config, full_config) as issuer:
            open_issuer = _OpenIssuer(ConfiguredIssuer(config, issuer), collect_issuer_settings(name, full_config))
            task_status.started(open_issuer)
            await open_issuer.close_requested.wait()
            await trio.sleep(open_issuer.grace_seconds)
        if name not in self._open_issuers:
            _log.info("issuer closed: this node no longer uses it. No action is needed", issuer=name)
            self._on_closed(name)


async def _verify_account_readable(name: str, issuer: Issuer, deadline: float) -> None:
    try:
        with trio.fail_at(deadline):
            await issuer.check_stored_account()
    except (StorageUnavailable, StorageDenied, trio.TooSlowError) as error:
        _log.info(
            "the issuer's ACME account was not checked because storage is unavailable. Check that storage is "
            "reachable and unsealed",
            issuer=name,
            reason=str(error) or "no answer in time",
        )
    except AcmeManagerError as error:
        raise ConfigInvalid("config", [ValidationError(f"issuer.{name}", str(error))]) from error
