"""pkilint's RFC 5280 checks for certificates and CRLs."""

from __future__ import annotations

import json
import re
import sys
from collections.abc import Mapping
from pathlib import Path

import trio

from tests.support.program import WAIT_TIMEOUT_SECONDS, new_folder

_PEM_BLOCK = re.compile(r"-----BEGIN (CERTIFICATE|X509 CRL)-----.*?-----END \1-----", re.DOTALL)
# One process for all files: importing pkilint takes longer than linting.
_SCRIPT = """
import sys
from pkilint.bin import lint_crl, lint_pkix_cert
for path in sys.argv[1:]:
    options = ["--severity", "ERROR", "--format", "JSON", path]
    if path.endswith(".crl"):
        lint_crl.main(["lint", "--type", "CRL", "--profile", "PKIX", *options])
    else:
        lint_pkix_cert.main(["lint", *options])
"""


async def pkilint_errors(folder: Path, texts: Mapping[str, str]) -> dict[str, set[str]]:
    """Lint all certificates and CRLs in PEM texts. Returns the error codes by the text's name; none if all is well."""
    folder = new_folder(folder, "pkilint")
    names = dict[Path, str]()
    for name, text in texts.items():
        blocks = list(_PEM_BLOCK.finditer(text))
        assert blocks, f"{name} has nothing to lint"
        for block in blocks:
            path = folder / f"{len(names)}.{'crt' if block[1] == 'CERTIFICATE' else 'crl'}"
            path.write_text(block[0])
            names[path] = name
    with trio.fail_after(WAIT_TIMEOUT_SECONDS):
        done = await trio.run_process([sys.executable, "-c", _SCRIPT, *names], capture_stdout=True)
    errors = dict[str, set[str]]()
    for name, line in zip(names.values(), done.stdout.splitlines(), strict=True):
        for result in json.loads(line)["results"]:
            errors.setdefault(name, set()).update(finding["code"] for finding in result["finding_descriptions"])
    return errors
