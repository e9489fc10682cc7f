"""Runs the worker that detects disconnected agents."""

from __future__ import annotations

from acme_manager.common.util.concurrency import run_in_background
from acme_manager.server.services.hosts.streams.disconnects import DisconnectDetector


def run_detector(node):
    services = node.api.services
    deps = node.api.harness.base
    presence = services.hosts.streams.presence
    detector = DisconnectDetector(
        fetches=services.activity.fetches,
        state=deps.state,
        ring=deps.ring,
        presence=presence,
        reports=services.hosts.reports,
        renames=services.hosts.renames,
        clock=deps.clock,
    )
    return run_in_background(detector.check_forever)
