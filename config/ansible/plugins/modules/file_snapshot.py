"""Reads files before a change, and restores the files if the change fails."""

from __future__ import annotations

import base64
from pathlib import Path

from ansible.module_utils.basic import AnsibleModule

DOCUMENTATION = """
module: file_snapshot
short_description: Save or restore configuration files (internal)
description: Returns the C(contents) of files, or writes such contents back. The result has secrets, so set C(no_log).
author: The developers of ACME Manager
options:
  save: {description: The paths to read. Missing files are left out., type: list, elements: path, default: []}
  restore: {description: The C(contents) of an earlier result., type: dict, default: {}}
"""


def restore_file(module: AnsibleModule, path: Path, content: bytes) -> bool:
    """Replace a file's content atomically, and keep its owner and mode. Return True if the content differed."""
    if path.read_bytes() == content:
        return False
    if not module.check_mode:
        staged_path = Path(module.tmpdir, path.name)
        staged_path.touch(mode=0o600)
        staged_path.write_bytes(content)
        module.atomic_move(str(staged_path), str(path))
    return True


def main() -> None:
    """Run the module."""
    arguments = {
        "save": {"type": "list", "elements": "path", "default": []},
        "restore": {"type": "dict", "default": {}, "no_log": True},
    }
    module = AnsibleModule(arguments, supports_check_mode=True)
    existing_paths = [path for path in map(Path, module.params["save"]) if path.exists()]
    contents = {str(path): base64.b64encode(path.read_bytes()).decode() for path in existing_paths}
    is_changed = False
    for name, content in module.params["restore"].items():
        is_changed |= restore_file(module, Path(name), base64.b64decode(content))
    module.exit_json(changed=is_changed, contents=contents)


if __name__ == "__main__":
    main()
