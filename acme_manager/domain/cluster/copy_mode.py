"""A test copy is a restored backup that must not act on production, whose credentials the backup contains.

`common.test_copy` makes a node a test copy, and `restore` records that setting in the storage identity. A node refuses
storage whose mark differs from its setting, so a forgotten setting stops the copy instead of activating it.

A test copy refuses requests that change anything (http_server/requests/copy_mode.py), and its leader runs only the
tasks that are marked as safe (workers/leader.py). New routes and leader tasks are therefore off by default.
"""

from __future__ import annotations

TEST_COPY_NOTICE = (
    "this server is a test copy of a backup (common.test_copy), so it accepts no changes, renews nothing, serves no "
    "agents and sends no notifications"
)


def explain_test_copy_mismatch(*, is_node_test_copy: bool, is_storage_test_copy: bool) -> str:
    """Return why a node must not use its storage, or an empty string if both are of the same kind."""
    if is_node_test_copy == is_storage_test_copy:
        return ""
    if is_storage_test_copy:
        return (
            "storage holds a test copy of a backup: set common.test_copy to true. To use the backup in production "
            "instead, stop the server, and repeat the restore without that setting and with --backup.replace"
        )
    return (
        "common.test_copy is set, but storage holds no test copy: restore a backup into empty storage of the copy's "
        "own. On a production node, remove the setting"
    )
