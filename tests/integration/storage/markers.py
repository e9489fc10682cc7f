"""Waits for the markers with which a node detects lost storage."""

from __future__ import annotations

from tests.integration.site import eventually

REFUSAL = "no new cluster is started"


async def wait_for_markers(node, other_than=""):
    """Return the cluster ID, once both markers of a node have it."""
    cluster_ids = []

    async def are_written():
        cluster_ids[:] = [file.read_text().strip() for file in node.folder.glob("**/storage-markers/[!.]*")]
        return len(cluster_ids) == 2 and other_than not in cluster_ids

    await eventually(are_written)
    return cluster_ids[0]
