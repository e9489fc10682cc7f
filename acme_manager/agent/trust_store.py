"""Keeps the trust files of private CAs up to date: `ISSUER/CA.pem` (root certificates) and `ISSUER/CA.crl` (CRLs).

A file that would make services refuse valid clients, or accept revoked ones, is never installed.
"""

from __future__ import annotations

import os
from collections.abc import Mapping, Sequence
from datetime import datetime
from functools import partial
from pathlib import Path

import attrs
import structlog
import trio
from cryptography import x509

from acme_manager.agent.context import Tools
from acme_manager.agent.crl_selection import CrlSelector
from acme_manager.agent.files.folders import make_folder
from acme_manager.agent.files.install import read
from acme_manager.agent.server.client import ManagerRefused, ManagerUnavailable
from acme_manager.agent.state.model import Delivery, Notes
from acme_manager.domain.crl_bundle import Crl, parse_crl_bundle
from acme_manager.domain.host_report import MAX_CRLS
from acme_manager.domain.installed_crl import InstalledCrl, describe_expiry
from acme_manager.domain.times import rfc3339
from acme_manager.util.files import replacement

_log = structlog.get_logger(__name__)
_FILE_MODE = 0o644
_ROOTS_FILE = "CA.pem"
_CRL_FILE = "CA.crl"


@attrs.define(eq=False)
class TrustFiles:
    """Updates the trust files in each run, and remembers the result for the host's report."""

    _failed_issuers: set[str] = attrs.field(factory=set, init=False)

    async def update(self, tools: Tools) -> Sequence[str]:
        """Update the files of the issuers in `trust`, and return the problems.

        Files of issuers that are no longer configured are updated too, because a service may still use them.
        """
        common = tools.config.common
        if common.certificate_dir is None:
            return []
        problems = list[str]()
        self._failed_issuers.clear()
        installed_issuers = await trio.to_thread.run_sync(_issuers_with_crl, common.certificate_dir)
        for issuer in dict.fromkeys((*common.trust, *installed_issuers)):
            try:
                reasons = await _update_issuer(tools, common.certificate_dir / issuer, issuer)
            except (ManagerUnavailable, ManagerRefused, OSError) as error:
                self._failed_issuers.add(issuer)
                reasons = [str(error)] if issuer in common.trust else []
            if reasons:
                self._failed_issuers.add(issuer)
            problems += [f"{trust_name(issuer)}: {reason}" for reason in reasons]
        crls = await most_urgent_crls(common.certificate_dir)
        tools.metrics.crls.show(crls)
        for crl in crls:
            warning = expiry_warning(crl, tools.clock.now())
            if warning:
                problems.append(f"{trust_name(crl.issuer)}: {warning}")
        return problems

    async def for_report(self, certificate_dir: Path | None) -> tuple[InstalledCrl, ...]:
        """Return the installed CRLs as a report lists them."""
        crls = sorted(await _installed_crls(certificate_dir), key=InstalledCrl.warning_at)[:MAX_CRLS]
        return tuple(attrs.evolve(crl, update_failed=crl.issuer in self._failed_issuers) for crl in crls)


def trust_name(issuer: str) -> str:
    """Return the identity of an issuer's trust files. No certificate has it, because domains are in lower case."""
    return f"{issuer}/CA"


async def most_urgent_crls(certificate_dir: Path | None) -> Sequence[InstalledCrl]:
    """Return, for each issuer, the installed CRL that causes a warning first."""
    by_issuer = dict[str, InstalledCrl]()
    for crl in sorted(await _installed_crls(certificate_dir), key=InstalledCrl.warning_at):
        by_issuer.setdefault(crl.issuer, crl)
    return list(by_issuer.values())


async def _installed_crls(certificate_dir: Path | None) -> Sequence[InstalledCrl]:
    """Return all installed CRLs that have an expiry time."""
    if certificate_dir is None:
        return []
    return await trio.to_thread.run_sync(_read_installed_crls, certificate_dir)


def expiry_warning(crl: InstalledCrl, now: datetime, *, agent_stopped: bool = False) -> str:
    """Return a warning if the CRL expires soon or has expired; otherwise an empty string."""
    if now < crl.warning_at(agent_stopped=agent_stopped):
        return ""
    expiry = describe_expiry(crl.expires_at, expired=crl.expires_at <= now)
    return (
        f"the CRL {expiry}, and from then on services that use it refuse all clients. "
        f"Make sure that the agent runs and reaches the server. If no service uses {_CRL_FILE}, remove the issuer "
        "from 'trust' and delete the file"
    )


async def _update_issuer(tools: Tools, folder: Path, issuer: str) -> Sequence[str]:
    """Install the usable roots and CRLs of an issuer, and return why any others were not installed."""
    roots_pem, crl_bundle = await tools.manager.trust(issuer)
    roots = _parse_roots(roots_pem)
    trusted_roots = roots or _parse_roots(await trio.to_thread.run_sync(read, folder / _ROOTS_FILE))
    installed = await trio.to_thread.run_sync(_read_crls, folder / _CRL_FILE)
    by_signer = {crl.signer: crl for crl in installed}
    selector = CrlSelector(
        issuer=issuer, installed=by_signer, roots=trusted_roots, manager=tools.manager, clock=tools.clock
    )
    selection = await selector.select(crl_bundle)
    problems = list(selection.problems)
    files = dict[Path, str]()
    if roots:
        files[folder / _ROOTS_FILE] = roots_pem
    else:
        problems.append(
            f"the server sent no readable root certificate, so {_ROOTS_FILE} was not written. "
            "Import the root certificate into the issuer's PKI engine"
        )
    if selection.crls:
        files[folder / _CRL_FILE] = "".join(crl.pem for crl in selection.crls)
    await _install(tools, issuer, files)
    return problems


async def _install(tools: Tools, issuer: str, files: Mapping[Path, str]) -> None:
    """Write the files that have changed, and schedule all commands, as if this host's certificates had changed."""
    changed = await trio.to_thread.run_sync(_changed_files, files)
    if not changed:
        return
    due = dict.fromkeys((trust_name(issuer), *tools.state_file.record), Delivery())
    await tools.state_file.change(partial(Notes.with_deliveries, changes=due))  # first, to survive a crash
    await trio.to_thread.run_sync(_write_files, changed, tools.config.common.certificate_dir_perm)
    await tools.state_file.change(partial(Notes.told_to_others, changed=due))
    _log.info("trust files installed", issuer=issuer, files=", ".join(path.name for path in changed))


def _parse_roots(pem: str) -> Sequence[x509.Certificate]:
    """Return the certificates of a PEM text; none if any part of it is damaged."""
    try:
        certificates = x509.load_pem_x509_certificates(pem.encode())
    except (ValueError, x509.InvalidVersion):
        return []
    return certificates if len(certificates) == pem.count("-----BEGIN") else []


def _issuers_with_crl(certificate_dir: Path) -> Sequence[str]:
    return sorted(path.parent.name for path in certificate_dir.glob(f"*/{_CRL_FILE}"))


def _read_crls(path: Path) -> Sequence[Crl]:
    """Return the CRLs in a file; none if the file is missing or damaged. Raises OSError."""
    try:
        return parse_crl_bundle(read(path))
    except ValueError:
        return []


def _read_installed_crls(certificate_dir: Path) -> Sequence[InstalledCrl]:
    installed_crls = list[InstalledCrl]()
    for issuer in _issuers_with_crl(certificate_dir):
        try:
            crls = _read_crls(certificate_dir / issuer / _CRL_FILE)
        except OSError:  # the update of this file reports the error
            continue
        for crl in crls:
            if crl.next_update is not None:
                this_update = rfc3339(crl.this_update)
                installed_crls.append(
                    InstalledCrl(issuer=issuer, this_update=this_update, next_update=rfc3339(crl.next_update))
                )
    return installed_crls


def _changed_files(files: Mapping[Path, str]) -> Mapping[Path, str]:
    return {path: text for path, text in files.items() if not (path.is_file() and read(path) == text)}


def _write_files(files: Mapping[Path, str], folder_mode: int | None) -> None:
    """Write files that are readable by every user who may enter their folder."""
    for path, text in files.items():
        make_folder(path.parent, folder_mode)
        with replacement(path) as file:
            os.fchmod(file.fileno(), _FILE_MODE)
            file.write(text.encode())
