"""Decides, for each CA, whether the CRL from the server may replace the installed CRL.

A CRL is held back if it is not yet valid by this host's clock, or if it lacks revocations that the installed CRL has.
The second case happens after the server was restored from a backup. The agent then sends the server its installed CRL,
which the CA has signed, and the server revokes those certificates again. An expired CRL never replaces a valid CRL.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence, Set
from datetime import timedelta
from typing import cast

import attrs
import structlog
import trio
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric.types import CertificateIssuerPublicKeyTypes

from acme_manager.agent.server.client import ServerClient
from acme_manager.agent.server.errors import ServerRejectedRequest, ServerUnavailable
from acme_manager.agent.trust.expired_offers import describe_expired_offer, is_expired
from acme_manager.common.ports.clock import Clock
from acme_manager.domain.private_ca.crl_bundle import BundledCrl, CrlSigner, parse_crl_bundle
from acme_manager.domain.times import format_approximate_duration

_log = structlog.get_logger(__name__)

_MAX_CLOCK_WAIT_SECONDS = 5.0  # a run waits out a smaller clock difference
_MAX_SERIALS_PER_QUERY = 10_000
_MAX_SERIALS_IN_MESSAGE = 3
_EXPIRY_TOLERANCE = timedelta(minutes=1)
_UNRESTORED_ADVICE = (
    "the agent asks the server again at the next run. If the CA is offline, import its latest CRL on the server with "
    "`acme-manager-server storage ca-import FILE`"
)


@attrs.frozen(kw_only=True)
class CrlSelection:
    """The CRLs to install (none: leave the file as it is), and why any of the server's CRLs were held back."""

    crls: Sequence[BundledCrl] = ()
    problems: Sequence[str] = ()


@attrs.define(kw_only=True, eq=False)
class CrlSelector:
    """Selects the CRLs of one issuer in one run. `roots` are the root certificates that the host is going to trust.

    `has_lost_root` is True if the server lacks one of these roots, and therefore also its intermediates and CRLs.
    """

    issuer: str
    installed: Mapping[CrlSigner, BundledCrl]
    roots: Sequence[x509.Certificate]
    has_lost_root: bool
    server_client: ServerClient
    clock: Clock
    # Serial numbers that need not stay in a CRL, because their certificates have expired.
    _droppable: dict[CrlSigner, Set[int]] = attrs.field(factory=dict, init=False)
    _restore_errors: dict[CrlSigner, str] = attrs.field(factory=dict, init=False)

    async def select_crls_to_install(self, bundle: str) -> CrlSelection:
        """Select the CRLs to install from the server's bundle (PEM). Raises the server client's errors.

        The CRL of a CA that is no longer in the bundle is removed, which makes services refuse that CA's clients. The
        CRL of a trusted root is kept instead, and so are all CRLs while the server lacks a root or sends expired CRLs.
        """
        try:
            offered = await _parse_offered_crls(bundle)
            restore_requested = [await self._restore_revocations(crl) for crl in offered]
            if any(restore_requested):
                offer = await self.server_client.fetch_roots_and_crls(self.issuer)
                offered = await _parse_offered_crls(offer.crl_bundle)
        except ValueError as error:
            problem = (
                f"the server sent no usable CRL ({error}), so no CRL was installed. Check the issuer on the Issuers "
                "page of the web UI (`acme-manager issuer list`)"
            )
            return CrlSelection(problems=[problem])
        await self._wait_until_valid(offered)
        return await trio.to_thread.run_sync(self._choose_offered_or_installed_crls, offered)

    async def _restore_revocations(self, offered: BundledCrl) -> bool:
        """Report revocations that a CRL lacks. Returns True if the server was asked to revoke them again."""
        dropped = await trio.to_thread.run_sync(self._find_dropped_serials, offered)
        installed = self._find_replaced_crl(offered)
        if installed is None or not dropped:
            return False
        signer = offered.signer
        try:
            if len(dropped) <= _MAX_SERIALS_PER_QUERY:
                self._droppable[signer] = await self.server_client.find_serials_droppable_from_crl(self.issuer, dropped)
                if dropped <= self._droppable[signer]:
                    return False
            _log.info(
                "the server's CRL lacks some revocations, for example after a restore; the agent sends its own copy "
                "of the CRL so that the server can restore them",
                issuer=self.issuer,
                count=len(dropped),
            )
            self._droppable[signer] = await self.server_client.restore_revocations(self.issuer, installed.pem)
        except (ServerUnavailable, ServerRejectedRequest) as error:
            self._restore_errors[signer] = str(error)
            return False
        return True

    async def _wait_until_valid(self, offered: Sequence[BundledCrl]) -> None:
        seconds = (max(crl.this_update for crl in offered) - self.clock.now()).total_seconds()
        if 0 < seconds <= _MAX_CLOCK_WAIT_SECONDS:
            await trio.sleep(seconds)

    def _choose_offered_or_installed_crls(self, offered: Sequence[BundledCrl]) -> CrlSelection:
        chosen = list[BundledCrl]()
        problems = list[str]()
        for crl in offered:
            installed = self._find_replaced_crl(crl)
            if installed is not None and _is_equivalent_crl(installed, crl):
                chosen.append(installed)
                continue
            problem = (
                self._explain_if_expired(crl)
                or self._explain_if_not_yet_valid(crl)
                or self._explain_if_revocations_missing(crl)
            )
            if not problem:
                chosen.append(crl)
                continue
            problems.append(problem)
            if installed is not None:
                chosen.append(installed)
        replaced_crls = set(map(self._find_replaced_crl, offered))
        is_offer_outdated = any(map(self._explain_if_expired, offered))
        for signer, installed in self.installed.items():
            if installed in replaced_crls:
                continue
            if self.has_lost_root or is_offer_outdated:
                chosen.append(installed)
            elif self._is_signed_by_a_root(installed):
                chosen.append(installed)
                problems.append(
                    f"the server sent no CRL for the root '{signer.name}', so the installed CRL was kept. "
                    "On the server, run `acme-manager-server storage ca-import root.crl`"
                )
        if problems and not self.installed:  # a first file with only some CRLs of the chain would refuse every client
            return CrlSelection(problems=problems)
        return CrlSelection(crls=chosen, problems=problems)

    def _find_replaced_crl(self, offered: BundledCrl) -> BundledCrl | None:
        """Return the installed CRL of the same CA, even if only one of the two CRLs has a key ID."""
        matching = (crl for signer, crl in self.installed.items() if signer.matches(offered.signer))
        return self.installed.get(offered.signer) or next(matching, None)

    def _is_signed_by_a_root(self, crl: BundledCrl) -> bool:
        candidates = (root for root in self.roots if root.subject == crl.parsed.issuer)
        keys = (cast("CertificateIssuerPublicKeyTypes", root.public_key()) for root in candidates)
        return any(crl.parsed.is_signature_valid(key) for key in keys)

    def _explain_if_expired(self, offered: BundledCrl) -> str:
        now = self.clock.now()
        if offered.next_update is None or offered.next_update > now:
            return ""
        installed = self._find_replaced_crl(offered)
        # The CRL of an unknown CA may take the place of any installed CRL.
        replaced = self.installed.values() if installed is None else [installed]
        if all(is_expired(crl.next_update, now) for crl in replaced):
            return ""
        return describe_expired_offer(f"the server's CRL of '{offered.signer.name}'", offered.next_update)

    def _explain_if_not_yet_valid(self, offered: BundledCrl) -> str:
        if offered.this_update <= self.clock.now():
            return ""
        advice = "Correct the clock of this host or of the CA"
        lag = (
            0.0
            if self.server_client.server_time is None
            else (self.server_client.server_time - self.clock.now()).total_seconds()
        )
        if lag > _MAX_CLOCK_WAIT_SECONDS:
            advice = (
                f"This host's clock is {format_approximate_duration(lag)} behind the server's. Correct the clock that "
                "is wrong"
            )
        return (
            f"the new CRL of '{offered.signer.name}' was not installed: it is not valid before "
            f"{offered.this_update:%Y-%m-%d %H:%M:%S} UTC, so services would refuse all clients. {advice}"
        )

    def _explain_if_revocations_missing(self, offered: BundledCrl) -> str:
        missing = self._find_dropped_serials(offered).difference(self._droppable.get(offered.signer, ()))
        if not missing:
            return ""
        serials = ", ".join(f"{serial:x}" for serial in sorted(missing)[:_MAX_SERIALS_IN_MESSAGE])
        reason = self._restore_errors.get(offered.signer, _UNRESTORED_ADVICE)
        return (
            f"the new CRL of '{offered.signer.name}' was not installed: it lacks {len(missing):,} of the revocations "
            f"in the installed CRL (for example serial {serials}). The server has not restored these revocations: "
            f"{reason}"
        )

    def _find_dropped_serials(self, offered: BundledCrl) -> set[int]:
        installed = self._find_replaced_crl(offered)
        if installed is None or installed.pem == offered.pem:
            return set()
        return installed.read_revoked_serials() - offered.read_revoked_serials()


async def _parse_offered_crls(bundle: str) -> list[BundledCrl]:
    crls = await trio.to_thread.run_sync(parse_crl_bundle, bundle)
    if not crls:
        raise ValueError("the answer has no CRL")
    return crls


def _is_equivalent_crl(installed: BundledCrl, offered: BundledCrl) -> bool:
    """Return True if replacing the CRL would only cause a needless reload: each node may sign its own copy."""
    if installed.pem == offered.pem:
        return True
    if installed.number != offered.number or installed.next_update is None or offered.next_update is None:
        return False
    if offered.next_update > installed.next_update + _EXPIRY_TOLERANCE:
        return False
    return installed.read_revoked_serials() == offered.read_revoked_serials()
