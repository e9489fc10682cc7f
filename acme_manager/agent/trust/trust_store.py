"""Keeps the trust files of private CAs up to date: `ISSUER/CA.pem` (root certificates) and `ISSUER/CA.crl` (CRLs).

A file that would make services refuse valid clients, or accept revoked ones, is never installed. `ISSUER/CA.retired`
has the fingerprints of the roots that were ever retired. `ISSUER/CA.intermediates` has the intermediate CAs for the
folders of `trust_exports`.
"""

from __future__ import annotations

import math
import os
from collections.abc import Collection, Mapping, Sequence
from datetime import datetime
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

import attrs
import structlog
import trio
from cryptography import x509

from acme_manager.agent.config.model import TrustExport, trust_files_identity
from acme_manager.agent.files.folders import create_folder_with_parents
from acme_manager.agent.files.install import InstallRefused, read_text_or_empty
from acme_manager.agent.monitoring.manual_steps import Topic, build_general_step
from acme_manager.agent.server.errors import ServerRejectedRequest, ServerUnavailable
from acme_manager.agent.state.local_deployments import LocalDeploymentState
from acme_manager.agent.state.model import AgentState
from acme_manager.agent.trust.crl_selection import CrlSelector
from acme_manager.agent.trust.root_selection import select_roots
from acme_manager.common.net.system_roots import read_system_roots
from acme_manager.common.util.concurrency import run_folder_io_in_thread
from acme_manager.common.util.files import open_for_atomic_replace
from acme_manager.domain.certificates.client_validation import TrustStore
from acme_manager.domain.hosts.facts import ManualStep
from acme_manager.domain.hosts.installed_crl import InstalledCrl, describe_expiry
from acme_manager.domain.hosts.report_limits import MAX_CRLS
from acme_manager.domain.private_ca.ca_hierarchy import certificate_to_pem
from acme_manager.domain.private_ca.crl_bundle import BundledCrl, parse_crl_bundle
from acme_manager.domain.private_ca.exported_trust import ExportedTrust, build_exported_trust
from acme_manager.domain.private_ca.retired_root import RetiredRoot
from acme_manager.domain.times import format_rfc3339

if TYPE_CHECKING:
    from acme_manager.agent.context import RunContext

_log = structlog.get_logger(__name__)
_FILE_MODE = 0o644
_ROOTS_FILE = "CA.pem"
_CRL_FILE = "CA.crl"
_RETIRED_ROOTS_FILE = "CA.retired"
_INTERMEDIATES_FILE = "CA.intermediates"


@attrs.define(eq=False)
class TrustFileUpdater:
    """Updates the trust files in each run, and remembers the result for the host's report."""

    _failed_issuers: set[str] = attrs.field(factory=set, init=False)

    async def update_all_issuers(self, context: RunContext) -> Sequence[ManualStep]:
        """Update the files of the issuers in `trust` and `trust_exports`, and return the problems.

        Files of issuers that are no longer configured are updated too, because a service may still use them.
        """
        common = context.common
        if common.certificate_dir is None:
            return []
        problems = list[ManualStep]()
        self._failed_issuers.clear()
        installed_issuers = await trio.to_thread.run_sync(_list_issuers_with_installed_crl, common.certificate_dir)
        for issuer in dict.fromkeys((*context.config.trusted_issuers, *installed_issuers)):
            try:
                reasons = await _update_issuer_trust_files(context, common.certificate_dir / issuer, issuer)
            except (ServerUnavailable, ServerRejectedRequest, OSError) as error:
                self._failed_issuers.add(issuer)
                reasons = [str(error)] if issuer in context.config.trusted_issuers else []
            if reasons:
                self._failed_issuers.add(issuer)
            problems += [_build_trust_step(issuer, reason) for reason in reasons]
        crls = await find_most_urgent_crls(common.certificate_dir)
        context.metrics.crls.set_installed_crls(crls)
        for crl in crls:
            warning = format_crl_expiry_warning(crl, context.clock.now(), context.config.trusted_issuers)
            if warning:
                problems.append(_build_trust_step(crl.issuer, warning))
        return problems

    def record_failed_exports(self, exports: Sequence[TrustExport], steps: Sequence[ManualStep]) -> None:
        """Count an issuer's update as failed if a service can't read its exported CRLs, or was not reloaded."""
        failed_identities = {step.certificate for step in steps}
        self._failed_issuers.update(export.issuer for export in exports if export.identity in failed_identities)

    async def list_crls_for_report(self, certificate_dir: Path | None) -> tuple[InstalledCrl, ...]:
        """Return the installed CRLs as a report lists them."""
        crls = sorted(await _load_installed_crls(certificate_dir), key=InstalledCrl.compute_warning_time)[:MAX_CRLS]
        return tuple(attrs.evolve(crl, update_failed=crl.issuer in self._failed_issuers) for crl in crls)


def read_installed_trust(certificate_dir: Path, issuer: str, now: datetime) -> ExportedTrust:
    """Return an issuer's installed CA certificates and CRLs. Blocks. Raises InstallRefused and OSError."""
    folder = certificate_dir / issuer
    roots = _parse_certificates(read_text_or_empty(folder / _ROOTS_FILE))
    crls = _read_crls(folder / _CRL_FILE)
    if not (roots and crls):
        raise InstallRefused(f"the agent has not received the roots and CRLs of '{issuer}'")
    intermediates_file = folder / _INTERMEDIATES_FILE
    intermediates = _parse_certificates(read_text_or_empty(intermediates_file)) if intermediates_file.exists() else None
    return build_exported_trust(roots, intermediates, crls, now)


async def find_most_urgent_crls(certificate_dir: Path | None) -> Sequence[InstalledCrl]:
    """Return, for each issuer, the installed CRL that causes a warning first."""
    by_issuer = dict[str, InstalledCrl]()
    for crl in sorted(await _load_installed_crls(certificate_dir), key=InstalledCrl.compute_warning_time):
        by_issuer.setdefault(crl.issuer, crl)
    return list(by_issuer.values())


async def _load_installed_crls(certificate_dir: Path | None) -> Sequence[InstalledCrl]:
    """Return all installed CRLs that have an expiry time."""
    if certificate_dir is None:
        return []
    return await trio.to_thread.run_sync(_read_installed_crls, certificate_dir)


def format_crl_expiry_warning(
    crl: InstalledCrl, now: datetime, trusted_issuers: Collection[str], *, agent_stopped: bool = False
) -> str:
    """Return a warning if the CRL expires soon or has expired; otherwise an empty string."""
    if now < crl.compute_warning_time(agent_stopped=agent_stopped):
        return ""
    expiry = describe_expiry(crl.expires_at, expired=crl.expires_at <= now)
    if crl.issuer not in trusted_issuers:
        step = f"The agent's configuration does not have this issuer: once no service uses {_CRL_FILE}, delete the file"
    elif agent_stopped:
        step = "The agent has stopped: run `sudo systemctl start acme-manager-client`"
    else:
        step = "The server has sent no newer CRL: run `acme-manager status`, which names the cause"
    return f"the CRL {expiry}, and from then on services that use it refuse all clients. {step}"


async def _update_issuer_trust_files(context: RunContext, folder: Path, issuer: str) -> Sequence[str]:
    """Install the usable roots and CRLs of an issuer, and return why any others were not installed."""
    offer = await context.server_client.fetch_roots_and_crls(issuer)
    offered_roots = _parse_certificates(offer.roots_pem)
    installed_pem = await trio.to_thread.run_sync(read_text_or_empty, folder / _ROOTS_FILE)
    if "PRIVATE KEY-----" in installed_pem:
        return [f"{folder / _ROOTS_FILE} contains a private key, so it was not overwritten: move the file elsewhere"]
    installed_roots = _parse_certificates(installed_pem)
    root_selection = select_roots(
        issuer,
        offered=offered_roots,
        installed=installed_roots,
        retired_on_server=offer.retired_roots,
        ever_retired=await _remember_retired_roots(context, folder, offer.retired_roots),
        now=context.clock.now(),
    )
    installed = await trio.to_thread.run_sync(_read_crls, folder / _CRL_FILE)
    by_signer = {crl.signer: crl for crl in installed}
    selector = CrlSelector(
        issuer=issuer,
        installed=by_signer,
        roots=root_selection.roots if offered_roots else installed_roots,
        has_lost_root=root_selection.has_lost_root,
        server_client=context.server_client,
        clock=context.clock,
    )
    selection = await selector.select_crls_to_install(offer.crl_bundle)
    problems = [*root_selection.problems, *selection.problems]
    files = dict[Path, str]()
    if not offered_roots:
        problems.append(
            f"the server sent no readable root certificate, so {_ROOTS_FILE} was not written. "
            "Import the root certificate into the issuer's PKI engine"
        )
    elif root_selection.roots:
        files[folder / _ROOTS_FILE] = "".join(map(certificate_to_pem, root_selection.roots))
    if selection.crls:
        files[folder / _CRL_FILE] = "".join(crl.pem for crl in selection.crls)
    await _install_trust_files(context, issuer, files)
    if offered_roots:
        await _store_intermediates(context, folder, offer.intermediates_pem, keep_stored=root_selection.has_lost_root)
    return problems


async def _store_intermediates(context: RunContext, folder: Path, offered_pem: str, *, keep_stored: bool) -> None:
    """Store the server's intermediates. Only exports use this file, so no command is scheduled. Raises OSError."""
    path = folder / _INTERMEDIATES_FILE
    stored_pem = await trio.to_thread.run_sync(read_text_or_empty, path)
    kept = _parse_certificates(stored_pem) if keep_stored else ()
    pem = "".join(map(certificate_to_pem, dict.fromkeys([*kept, *_parse_certificates(offered_pem)])))
    changed = await trio.to_thread.run_sync(_select_changed_files, {path: pem})
    await trio.to_thread.run_sync(_write_world_readable_files, changed, context.common.certificate_dir_perm)


async def _remember_retired_roots(context: RunContext, folder: Path, retired_roots: Sequence[RetiredRoot]) -> set[str]:
    """Add roots to the host's list of retired roots, and return all fingerprints in the list. Raises OSError."""
    path = folder / _RETIRED_ROOTS_FILE
    remembered = set((await trio.to_thread.run_sync(read_text_or_empty, path)).split())
    fingerprints = remembered | {root.fingerprint for root in retired_roots}
    if fingerprints != remembered:
        text = "".join(f"{fingerprint}\n" for fingerprint in sorted(fingerprints))
        await trio.to_thread.run_sync(_write_world_readable_files, {path: text}, context.common.certificate_dir_perm)
    return fingerprints


async def _install_trust_files(context: RunContext, issuer: str, files: Mapping[Path, str]) -> None:
    """Write the files that have changed, and schedule all commands, as if this host's certificates had changed.

    No command is scheduled for an issuer that only `trust_exports` lists, because each export has its own hook.
    """
    changed = await trio.to_thread.run_sync(_select_changed_files, files)
    if not changed:
        return
    due = dict.fromkeys((trust_files_identity(issuer), *context.state_file.entries), LocalDeploymentState())
    if issuer in context.config.trusted_issuers and issuer not in context.common.trust:
        due = {}
    # Record the deployments first, to survive a crash.
    await context.state_file.apply_change(partial(AgentState.with_deployments, changes=due))
    await trio.to_thread.run_sync(_write_world_readable_files, changed, context.common.certificate_dir_perm)
    await context.state_file.apply_change(partial(AgentState.with_hooks_due_on_other_hosts, identities=due))
    _log.info("trust files installed", issuer=issuer, files=", ".join(path.name for path in changed))


def _parse_certificates(pem: str) -> Sequence[x509.Certificate]:
    """Return the certificates of a PEM text; none if any part of it is damaged."""
    try:
        certificates = x509.load_pem_x509_certificates(pem.encode())
    except (ValueError, x509.InvalidVersion):
        return []
    return certificates if len(certificates) == pem.count("-----BEGIN") else []


async def load_trust_store(certificate_dir: Path | None) -> TrustStore:
    """Return the roots with which this host judges served certificates. The caller sets the timeout."""
    return await run_folder_io_in_thread(
        TrustStore, lambda: TrustStore(read_trusted_roots(certificate_dir)), timeout=math.inf
    )


def read_trusted_roots(certificate_dir: Path | None) -> Sequence[x509.Certificate]:
    """Return the system's roots, and the roots that the agent has installed. Blocks."""
    files = certificate_dir.glob(f"*/{_ROOTS_FILE}") if certificate_dir else ()
    installed = [root for file in files for root in _parse_certificates(read_text_or_empty(file))]
    return [*installed, *read_system_roots()]


def _list_issuers_with_installed_crl(certificate_dir: Path) -> Sequence[str]:
    return sorted(path.parent.name for path in certificate_dir.glob(f"*/{_CRL_FILE}"))


def _read_crls(path: Path) -> Sequence[BundledCrl]:
    """Return the CRLs in a file; none if the file is missing or damaged. Raises OSError."""
    try:
        return parse_crl_bundle(read_text_or_empty(path))
    except ValueError:
        return []


def _read_installed_crls(certificate_dir: Path) -> Sequence[InstalledCrl]:
    installed_crls = list[InstalledCrl]()
    for issuer in _list_issuers_with_installed_crl(certificate_dir):
        try:
            crls = _read_crls(certificate_dir / issuer / _CRL_FILE)
        except OSError:  # the update of this file reports the error
            continue
        for crl in crls:
            if crl.next_update is not None:
                this_update = format_rfc3339(crl.this_update)
                installed_crls.append(
                    InstalledCrl(issuer=issuer, this_update=this_update, next_update=format_rfc3339(crl.next_update))
                )
    return installed_crls


def _select_changed_files(files: Mapping[Path, str]) -> Mapping[Path, str]:
    return {path: text for path, text in files.items() if not (path.is_file() and read_text_or_empty(path) == text)}


def _write_world_readable_files(files: Mapping[Path, str], folder_mode: int | None) -> None:
    """Write files that are readable by every user who may enter their folder."""
    for path, text in files.items():
        create_folder_with_parents(path.parent, folder_mode)
        with open_for_atomic_replace(path) as file:
            os.fchmod(file.fileno(), _FILE_MODE)
            file.write(text.encode())


def _build_trust_step(issuer: str, reason: str) -> ManualStep:
    identity = trust_files_identity(issuer)
    return build_general_step(Topic.SUBJECT_ONLY, f"{identity}: {reason}", identity)
