"""Migration from certbot: finds the certificates that certbot still renews, and explains how to stop that."""

from __future__ import annotations

import re
import shlex
from collections.abc import Iterable, Sequence
from pathlib import Path

from acme_manager.agent.setup.web_servers.key_types import SiteCertificate, read_leaf_certificate
from acme_manager.domain.certificates.wildcards import is_name_covered

_CERTBOT_LIVE_DIR = "etc/letsencrypt/live"
_CERTBOT_COMMENT = re.compile(r"[ \t]*# managed by Certbot[ \t]*(?=\r?$)", re.MULTILINE)
_UNIT_FOLDERS = ("etc/systemd/system", "usr/lib/systemd/system", "lib/systemd/system")
_TIMERS = ("certbot.timer", "certbot-renew.timer", "snap.certbot.renew.timer")  # Debian, Red Hat, snap


def strip_certbot_comments(text: str) -> str:
    """Remove the comments that certbot appends to its lines in nginx's configuration."""
    return _CERTBOT_COMMENT.sub("", text)


def get_certbot_lineage_dir(file: Path) -> Path | None:
    """Return certbot's folder for a certificate (`…/letsencrypt/live/NAME`) if the file is in one."""
    return file.parent if file.parent.match("letsencrypt/live/*") else None


def find_superseded_certbot_lineages(
    root: Path, names: Sequence[str], previous: Sequence[SiteCertificate], served_files: Iterable[Path]
) -> Sequence[Path]:
    """Return certbot's folders whose certificates the new one replaces or covers, unless still in `served_files`."""
    lineages = [get_certbot_lineage_dir(certificate.path) for certificate in previous]
    for file in sorted((root / _CERTBOT_LIVE_DIR).glob("*/cert.pem")):
        leaf = read_leaf_certificate(file)
        if leaf is not None and all(is_name_covered(names, str(name)) for name in leaf.names):
            lineages.append(file.parent)
    staying = set(map(get_certbot_lineage_dir, served_files))
    return [folder for folder in dict.fromkeys(lineages) if folder is not None and folder not in staying]


def format_stop_renewal_instructions(root: Path, lineages: Sequence[Path]) -> Sequence[str]:
    """Return the instructions that stop certbot from renewing the certificates in these folders."""
    lines = []
    for folder in lineages:
        lines += [
            f"certbot still renews its certificate {folder.name}. Check that no other service uses it, then delete it:",
            f"  grep -Rls {shlex.quote(f'{folder}/')} /etc --exclude-dir=letsencrypt --exclude-dir=set-ups",
            f"  certbot delete --cert-name {shlex.quote(folder.name)}",
        ]
    if lines:
        timer = _find_certbot_renewal_timer(root)
        stop = f"run: systemctl disable --now {timer}" if timer else "remove its cron job"
        lines.append(f"When `certbot certificates` lists nothing any more, {stop}")
    return lines


def _find_certbot_renewal_timer(root: Path) -> str:
    """Return the systemd timer that runs certbot; empty if there is none, or if systemd does not run."""
    if not (root / "run/systemd/system").is_dir():
        return ""
    installed = (timer for timer in _TIMERS if any((root / folder / timer).exists() for folder in _UNIT_FOLDERS))
    return next(installed, "")
