"""Which features the installation uses. Pages leave out the other features, or fold them away."""

from __future__ import annotations

from contextlib import suppress
from typing import cast

import msgspec
from quart import g

from acme_manager.common.errors import Unavailable
from acme_manager.common.portable.object_ids import DEFAULT_OWNER
from acme_manager.domain.certificates.titles import FLASH_PARAMETER
from acme_manager.server.actions.access.permissions import Viewer
from acme_manager.server.actions.cluster import ClusterStatusView
from acme_manager.server.http_server.requests.query import list_sent_parameters
from acme_manager.server.http_server.requests.request import current_services

_NON_FILTER_PARAMETERS = frozenset({FLASH_PARAMETER, "sort"})


class FeaturesInUse(msgspec.Struct, frozen=True, kw_only=True):
    """The value of `uses` in templates and macros. The value decides the layout, and never a permission."""

    owners: bool = True
    approvals: bool = True
    offboarding: bool = True
    labels: bool = True
    many_certificates: bool = True
    bulk_operations: bool = True
    cluster: bool = True


def get_features_in_use() -> FeaturesInUse:
    """Return the features that the pages of this request's viewer show. While the node is starting, return all."""
    if "features" not in g and "viewer" in g:
        with suppress(Unavailable):
            g.features = _detect_features(g.viewer)
    return cast("FeaturesInUse", g.get("features", FeaturesInUse()))


def shows_list_tools() -> bool:
    """Return True if lists show their search and filters: with many certificates, or if the URL has a filter."""
    is_filtered = any(value and name not in _NON_FILTER_PARAMETERS for name, value in list_sent_parameters())
    return is_filtered or get_features_in_use().many_certificates


def _detect_features(viewer: Viewer) -> FeaturesInUse:
    services = current_services()
    is_cluster = len(ClusterStatusView().members) > 1  # including the nodes that are down
    if not viewer.sees_all:  # the layout must reveal nothing about other owners
        return FeaturesInUse(owners=viewer.owner != DEFAULT_OWNER or bool(viewer.other_owners), cluster=is_cluster)
    access = services.access
    config = services.settings.config
    size = services.installation_size
    return FeaturesInUse(
        owners=not access.owners.find_default_owner() or bool(access.teams.list_teams()),
        approvals=services.features.approvals.is_in_use() or bool(config.acme_server.approval),
        offboarding=bool(config.ui.oidc or access.offboarded_users.list_offboarded()),
        labels=size.has_labels(),
        many_certificates=size.is_large,
        bulk_operations=size.is_large or bool(services.features.bulk.operations.list_operations()),
        cluster=is_cluster,
    )
