"""Recognizes what certbot has written into a web server's configuration."""

from __future__ import annotations

import re
from pathlib import Path

_CERTBOT_COMMENT = re.compile(r"[ \t]*# managed by Certbot[ \t]*(?=\r?$)", re.MULTILINE)


def strip_certbot_comments(text: str) -> str:
    """Remove the comments that certbot appends to its lines in nginx's configuration."""
    return _CERTBOT_COMMENT.sub("", text)


def get_certbot_lineage_dir(file: Path) -> Path | None:
    """Return certbot's folder for a certificate (`…/letsencrypt/live/NAME`) if the file is in one."""
    return file.parent if file.parent.match("letsencrypt/live/*") else None
