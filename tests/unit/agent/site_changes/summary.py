"""Short texts for the result of a comparison of sites."""

from __future__ import annotations

from acme_manager.agent.site_changes.model import SiteComparison


def summarize_changes(comparison: SiteComparison) -> list[str]:
    """Return a line for each change, with `+` before added, `-` before dropped, and `=` before unbound names."""
    lines = []
    for change in comparison.changes:
        assert change.sites
        assert all(site in comparison.sites for site in change.sites)
        words = [change.certificate.identity if change.certificate else "new"]
        for sign, names in {"+": change.added_names, "-": change.dropped_names, "=": change.unbound_names}.items():
            words += [sign + name for name in names]
        lines.append(" ".join([*words, "unused"] if change.is_unused else words))
    return lines


def summarize_sites(comparison: SiteComparison) -> list[str]:
    """Return a line for each site, with its names, status and certificate."""
    return [f"{' '.join(site.names)}: {site.status} {site.identity}".strip() for site in comparison.sites]
