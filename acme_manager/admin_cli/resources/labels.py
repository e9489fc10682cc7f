"""Edits a certificate's labels, which the API has as one text: `team=web,env=prod`."""

from __future__ import annotations

from collections.abc import Sequence

from acme_manager.admin_cli.local_io.output import print_note
from acme_manager.admin_cli.messages.errors import InvalidInput
from acme_manager.common.portable.labels import split_labels


def edit_labels(text: str, added_pairs: Sequence[str], removed_names: Sequence[str]) -> str:
    """Return the labels after --add-label and --remove-label. Raises InvalidInput."""
    labels = split_labels(text)
    added = split_labels(",".join(added_pairs))
    if len(added) != len(set(added_pairs)):
        raise InvalidInput("--add-label needs KEY=VALUE, with one value for each key, and no ',' or '=' in the value")
    for name in removed_names:
        if "=" in name:
            raise InvalidInput(f"--remove-label takes only the key: use '{name.partition('=')[0]}'")
        if name in added:
            raise InvalidInput(f"the label '{name}' is both added and removed", "Remove one of the two options.")
        if name not in labels:
            print_note(f"Warning: the certificate has no label '{name}'.", "yellow")
    return ",".join(f"{name}={value}" for name, value in (labels | added).items() if name not in removed_names)
