"""Finds the files that a server's settings refer to."""

from __future__ import annotations

import os
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from acme_manager.common.config.secret_references import list_secret_references
from acme_manager.common.config.warnings import walk_strings

FILE_REFERENCE_PREFIX = "file:"


def list_referenced_files(
    config_content: Any, config_dir: Path, variables: Mapping[str, str], flags: Sequence[str]
) -> list[Path]:
    """Return the existing files that `from_file`, or an absolute path in a setting, a variable or a flag names.

    Raises ValueError if the configuration has an invalid reference.
    """
    texts = [text for _, text in walk_strings(config_content)]
    references = list_secret_references(config_content, config_dir)
    texts += [os.path.normpath(reference.file) for reference in references if reference.file]
    texts += [*variables.values(), *(word.rpartition("=")[2] for word in flags)]
    paths = {Path(text.removeprefix(FILE_REFERENCE_PREFIX)) for text in texts}
    return sorted(path for path in paths if path.is_absolute() and _is_existing_file(path))


def _is_existing_file(path: Path) -> bool:
    try:
        return path.is_file()
    except OSError:  # a string that is not a path may be too long to be one
        return False
