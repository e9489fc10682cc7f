"""Properties of DNS credential selection and zone rules for any configuration."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from acme_manager.common.config.model import AUTO, DnsConfig, DnsCredentials, DnsZone
from acme_manager.common.errors import DnsFailed
from acme_manager.server.dns.challenge import is_within_zone
from acme_manager.server.dns.credentials import DnsProviderBinding, can_owner_use_credentials, select_provider_bindings
from acme_manager.server.dns.lookup import ZoneQuerySettingsTable

LABELS = st.sampled_from(["a", "b", "ab"])  # few, so that names are within each other, and ends of each other
NAMES = st.lists(LABELS, min_size=1, max_size=4).map(".".join)
OWNERS = st.sampled_from(["alice", "bob"])
SETS = st.lists(
    st.builds(
        DnsCredentials,
        name=st.sampled_from(["one", "two", "three", "four"]),
        provider=st.sampled_from(["p", "q"]),
        zones=st.lists(NAMES, max_size=3).map(tuple),
        owners=st.lists(st.sampled_from(["alice", "b*"]), max_size=1).map(tuple),
    ),
    max_size=4,
    unique_by=lambda entry: entry.name,
).map(lambda drawn: {entry.name: entry for entry in drawn})


@given(SETS, st.sampled_from([AUTO, "p", "q"]), NAMES, OWNERS)
def test_selected_credentials_have_longest_matching_zone(
    sets: dict[str, DnsCredentials], provider: str, name: str, owner: str
) -> None:
    def fits(candidate: DnsCredentials) -> int:
        """The length of its longest zone that the name is in, 0 where it must not be chosen."""
        if provider not in {AUTO, candidate.provider} or not can_owner_use_credentials(candidate, owner):
            return 0
        return max((len(zone) for zone in candidate.zones if is_within_zone(name, zone)), default=0)

    best = max(map(fits, sets.values()), default=0)
    try:
        chosen, *others = select_provider_bindings(sets, provider, name, owner)
    except DnsFailed:
        assert (provider, best) == (AUTO, 0)
        return
    if not best:
        assert chosen == DnsProviderBinding(provider)
        return
    for credentials in (chosen, *others):
        assert fits(sets[credentials.credentials]) == best
        assert credentials.provider == sets[credentials.credentials].provider
    shuffled = dict(reversed(sets.items()))
    assert select_provider_bindings(shuffled, provider, name, owner) == [chosen, *others]


@given(SETS, NAMES, OWNERS)
def test_named_credentials_are_used_only_in_their_zones(sets: dict[str, DnsCredentials], name: str, owner: str) -> None:
    for credentials in sets.values():
        inside = not credentials.zones or any(is_within_zone(name, zone) for zone in credentials.zones)
        try:
            assert select_provider_bindings(sets, credentials.name, name, owner) == [
                DnsProviderBinding(credentials.provider, credentials.name)
            ]
            assert inside
        except DnsFailed:
            assert not inside


@given(st.lists(NAMES, max_size=4, unique=True), NAMES)
def test_longest_matching_zone_decides(zones: list[str], name: str) -> None:
    config = DnsConfig(zones={zone: DnsZone(name=zone, timeout=float(len(zone))) for zone in zones})
    max_zone_length = max((len(zone) for zone in zones if is_within_zone(name, zone)), default=0)
    assert ZoneQuerySettingsTable(config).get_settings_for_name(name).timeout == max_zone_length
