"""Plans the restoration of the sites that earlier commands have changed, and predicts what clients then get."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence
from pathlib import Path

import attrs
from msgspec.structs import replace

from acme_manager.agent.setup.desired.model import DesiredState
from acme_manager.agent.setup.facts import HostFacts
from acme_manager.agent.setup.journal.changes import ChangeRecord
from acme_manager.agent.setup.sites.restore import plan_site_restoration
from acme_manager.agent.setup.web_servers.change import (
    ConfigFileEdit,
    WebServerConfigChange,
)
from acme_manager.agent.setup.web_servers.routing import NameOutcome
from acme_manager.agent.web_config.model import HTTPS_PORT
from acme_manager.common.errors import Conflict
from acme_manager.common.tls_probe.judge import CertificateJudge
from acme_manager.domain.certificates.verdict import REJECTION_CODES, VerdictCode


@attrs.frozen(kw_only=True, eq=False, repr=False)
class Restoration:
    """The `changes` by web server, and the sites that clients would then reject."""

    changes: Mapping[str, WebServerConfigChange] = attrs.field(factory=dict)
    rejections: Sequence[str] = ()
    skipped_sites: Sequence[str] = ()  # that `--force` leaves as they are, each with the reason
    refusal: Conflict | None = None

    @property
    def edits(self) -> Sequence[ConfigFileEdit]:
        """The edits in the files of all web servers."""
        return [edit for change in self.changes.values() for edit in change.edits]

    @property
    def names_without_https(self) -> Sequence[str]:
        """The names that lose the TLS site or the only certificate which a command has added."""
        return _list_names_without_https([outcome for change in self.changes.values() for outcome in change.outcomes])


def plan_restoration(facts: HostFacts, desired: DesiredState, retired_files: Collection[Path]) -> Restoration:
    """Plan to restore the sites in each installed web server. `retired_files` lose their renewals."""
    changes = {}
    refused_sites = list[str]()
    rejections = set[str]()
    for name in sorted({record.metadata.web_server for record in desired.restored} - {""}):
        server = facts.web_servers.installed.get(name)
        if server:
            records = [record for record in desired.restored if record.metadata.web_server == name]
            sites, originals = facts.web_servers.read_sites_to_restore(name, records, retired_files)
            restoration = plan_site_restoration(sites, originals)
            refused_sites += restoration.refusals
            change = facts.web_servers.predict_restoration(server, restoration.edits)
            # Only the prediction shows whether a site that keeps port 443 inherits a certificate.
            https_outcomes = [outcome for outcome in change.outcomes if outcome.address[1] == HTTPS_PORT]
            final = plan_site_restoration(sites, originals, _list_names_without_https(https_outcomes))
            if final.edits != restoration.edits:
                change = facts.web_servers.predict_restoration(server, final.edits)
            newly_covered_names = {covered for record in records for covered in record.metadata.newly_covered_names}
            changes[name] = _mark_lost_certificates(change, newly_covered_names)
            rejections.update(_list_rejections(facts, change.outcomes, newly_covered_names))
    if not changes:
        return Restoration()
    restoration_plan = Restoration(changes=changes, rejections=sorted(rejections))
    if refused_sites and not (desired.force and desired.may_skip_sites):
        refusal = _refuse_sites(refused_sites, facts.places.journal, may_skip=desired.may_skip_sites)
        return attrs.evolve(restoration_plan, refusal=refusal)
    remaining = [record for record in facts.changes if record not in desired.undone] if desired.undone else []
    deletion_refusal = _refuse_deleted_certificates(facts, restoration_plan.edits, remaining)
    return attrs.evolve(restoration_plan, skipped_sites=refused_sites, refusal=deletion_refusal)


def _mark_lost_certificates(change: WebServerConfigChange, names: Collection[str]) -> WebServerConfigChange:
    """Mark which of the names that have got their first certificate from the restored commands lose HTTPS.

    Such a name falls back to a certificate for other names: its site's original, or the default of HAProxy's `bind`. So
    does a name whose original certificate was deleted or reissued, and only the records tell the two cases apart.
    """
    outcomes = [
        replace(outcome, loses_certificate=True)
        if outcome.name in names and outcome.was_covered and not outcome.is_covered
        else outcome
        for outcome in change.outcomes
    ]
    return replace(change, outcomes=outcomes)


def _refuse_sites(refused_sites: Sequence[str], journal: Path, *, may_skip: bool) -> Conflict:
    heading = "nothing was changed, because these sites can't get their original settings back automatically:"
    advice = (
        "Revert your edit of each line, give the site another certificate, or remove the site. The folders `before` "
        f"in {journal} have the original files. Then run this command again"
    )
    if may_skip:
        advice += ". To leave these sites as they are, add --force"
    return Conflict("\n".join([heading, *(f"  {site}" for site in refused_sites), advice]))


def _refuse_deleted_certificates(
    facts: HostFacts, edits: Sequence[ConfigFileEdit], remaining: Sequence[ChangeRecord]
) -> Conflict | None:
    """Return the refusal if an undo would switch a site back to a certificate that was deleted from this host."""
    for record in remaining:
        for file in record.metadata.uses:
            if not facts.has_file(file) and any(edit.after.count(file) > edit.before.count(file) for edit in edits):
                return Conflict(
                    f"the most recent setup can't be undone alone, because the web server would need the deleted file "
                    f"{file}. Nothing was changed. To undo every setup on this host, run "
                    f"`acme-manager-client setup --undo --all`. To serve the certificate for {record.metadata.name} "
                    "again, restore it, and run its install command"
                )
    return None


def _list_rejections(
    facts: HostFacts, outcomes: Sequence[NameOutcome], newly_covered_names: Collection[str]
) -> Iterator[str]:
    """Yield the names that would go back to no certificate or to one that clients reject, each with the reason.

    A name may lose HTTPS only at an address where no site lists the name afterwards.
    """
    leaves = facts.web_servers.read_leaves(outcomes)
    judge = CertificateJudge(facts.trust_store, facts.now)
    codes = REJECTION_CODES - {VerdictCode.CHAIN_INCOMPLETE}  # the chain may be in another file
    for outcome in outcomes:
        loses_https = _loses_https(outcome) or (outcome.name in newly_covered_names and not outcome.is_covered)
        if not outcome.was_covered or (loses_https and not outcome.has_own_site):
            continue
        port = outcome.address[1]
        site = outcome.name if port in {HTTPS_PORT, 0} else f"{outcome.name} on port {port}"
        if outcome.strict_sni and not outcome.after:
            yield f"{site} would get no certificate, so its TLS handshakes would fail"
        if outcome.loses_certificate:
            yield f"{site} would keep its TLS port without a certificate of its own"
        for file in set(outcome.after).difference(outcome.before):
            reason = judge.judge(leaves[file.path], outcome.name).describe(codes) if file.path in leaves else ""
            if reason:
                yield f"{site} would get {file.path}: {reason}"


def _list_names_without_https(outcomes: Sequence[NameOutcome]) -> Sequence[str]:
    lost = {(outcome.name, outcome.address[1]) for outcome in outcomes if _loses_https(outcome)}
    remaining = {(outcome.name, outcome.address[1]) for outcome in outcomes if outcome.is_covered}
    return sorted({name for name, _ in lost - remaining})


def _loses_https(outcome: NameOutcome) -> bool:
    """Return True if the restoration removes the TLS site or the only certificate that a name has got."""
    return outcome.was_covered and (outcome.loses_site or outcome.loses_certificate) and not outcome.is_covered
