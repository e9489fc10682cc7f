"""Looks up the playbooks on the command line, for which Ansible has no variable."""

from __future__ import annotations

from pathlib import Path

from ansible import context
from ansible.plugins.lookup import LookupBase

DOCUMENTATION = """
name: playbook_names
short_description: List the playbooks of this run (internal)
description: Returns the file names without directories, which differ between control nodes.
author: The developers of ACME Manager
"""


class LookupModule(LookupBase):
    """Registers the lookup with Ansible."""

    def run(self, *_arguments: object, **_options: object) -> list[str]:
        """Return the file names of the playbooks."""
        return [Path(path).name for path in context.CLIARGS.get("args", ())]
