"""Removes a certificate's entry from the agent's configuration file."""

from __future__ import annotations

import os
from collections.abc import Mapping
from pathlib import Path

from acme_manager.agent.config_file.load import load_agent_config
from acme_manager.common.config.document import load_yaml_text
from acme_manager.common.config.writing import write_config_file_atomically
from acme_manager.common.config.yaml_text import remove_yaml_list_item
from acme_manager.common.errors import InputRejected, InvalidRequest
from acme_manager.common.util.files import describe_error_without_errno, read_text_file


def remove_config_entry(path: Path, environ: Mapping[str, str], identity: str, *, dry_run: bool) -> None:
    """Remove an entry, and keep the rest of the file. Blocks. Raises InputRejected and ConfigInvalid."""
    identities = list(load_agent_config(path, environ).config.certificates_by_identity)
    if identity not in identities:
        return
    failure = f"the entry of {identity} can't be removed from {path}"
    if not (os.access(path, os.W_OK) and os.access(path.resolve().parent, os.W_OK)):
        raise InputRejected(f"{failure}: the file or its directory is read-only. Run this command as root")
    try:
        text = read_text_file(path)
        if len(load_yaml_text(text)["certificate"]) != len(identities):
            raise InputRejected(f"{failure}: remove the empty items from 'certificate' first")
        text = remove_yaml_list_item(text, ("certificate",), identities.index(identity))
        if not dry_run:
            write_config_file_atomically(path, text.encode())
    except InvalidRequest as error:
        raise InputRejected(f"{failure}: '{error.where}' {error}") from None
    except OSError as error:
        raise InputRejected(f"{failure}: {describe_error_without_errno(error)}. Remove the entry manually") from None
