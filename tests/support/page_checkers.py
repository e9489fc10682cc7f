"""Page checkers from npm. `scripts/test all` installs them from tests/checkers/package-lock.json."""

from __future__ import annotations

import sys
from pathlib import Path

_INSTALLED = Path(sys.prefix, "checkers/node_modules")
NU_HTML_CHECKER = _INSTALLED / "vnu-jar/build/dist/vnu.jar"
HTML_CODESNIFFER = _INSTALLED / "html_codesniffer/build/HTMLCS.js"
