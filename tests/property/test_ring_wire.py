from __future__ import annotations

from random import Random

import pytest
from hypothesis import assume, given
from hypothesis import strategies as st

from acme_manager.server.ring.protocol.envelope import GossipEnvelope, Keyring
from acme_manager.server.ring.protocol.lzw import decompress_untrusted
from acme_manager.server.ring.protocol.messages import (
    Ack,
    AliveMessage,
    DeadMessage,
    Err,
    IndirectPing,
    MsgpackMessage,
    Nack,
    Ping,
    PushPullNodeState,
    SuspectMessage,
    User,
    encode_compound_packet,
    encode_message,
    parse_packet_untrusted,
)
from acme_manager.server.ring.protocol.streams import (
    PushPull,
    StreamMessage,
    StreamMessageParser,
    encode_stream_message,
)
from acme_manager.server.ring.types import Address, MemberStatus
from tests.fuzz.compress import compressed, lzw, with_crc
from tests.fuzz.ring import CORPUS, GROWTH, Mutator, Sample, campaign, check, megabytes

_u32 = st.integers(0, 2**32 - 1)
_texts = st.text(st.characters(exclude_categories=["Cs"]), max_size=60)
_names = _texts.filter(bool)
_hosts = st.ip_addresses().filter(lambda host: host.version == 4 or host.ipv4_mapped is None).map(str)
_ports = st.integers(0, 65535)
_addresses: st.SearchStrategy[Address] = st.tuples(_hosts, _ports)
_sources: st.SearchStrategy[Address | None] = st.none() | st.tuples(_hosts, st.integers(1, 65535))
_vsn = st.binary(min_size=6, max_size=6)
_meta = st.binary(max_size=512)

_probe_fields = {"sequence": _u32, "node": _texts, "source": _sources, "source_node": _texts}
_claimed = {"incarnation": _u32, "node": _names, "by": _texts}
_member_fields = {"incarnation": _u32, "address": _addresses, "meta": _meta, "vsn": _vsn}

_pings = st.builds(Ping, **_probe_fields)
_acks = st.builds(Ack, sequence=_u32, payload=st.binary(max_size=300))
_mapped: st.SearchStrategy[MsgpackMessage] = st.one_of(
    _pings,
    _acks,
    st.builds(IndirectPing, target=_addresses, nack=st.booleans(), **_probe_fields),
    st.builds(Nack, sequence=_u32),
    st.builds(SuspectMessage, **_claimed),
    st.builds(DeadMessage, **_claimed),
    st.builds(AliveMessage, node=_names, **_member_fields),
)
_messages: st.SearchStrategy[MsgpackMessage | User] = _mapped | st.builds(User, st.binary(max_size=300))
_nodes = st.builds(PushPullNodeState, name=_names, status=st.sampled_from(MemberStatus), **_member_fields)
_streams: st.SearchStrategy[StreamMessage] = st.one_of(
    st.builds(PushPull, st.lists(_nodes, max_size=5), st.binary(max_size=100), st.booleans()),
    st.builds(User, st.binary(max_size=300)),
    st.builds(Err, error=_texts),
    _pings,
    _acks,
)
_envelopes = st.builds(
    GossipEnvelope,
    label=st.binary(max_size=20),
    keyring=st.builds(Keyring, st.none() | st.binary(min_size=16, max_size=16)),
)


@given(_messages)
def test_messages_round_trip(message: MsgpackMessage | User) -> None:
    assert parse_packet_untrusted(encode_message(message)) == [message]


@given(st.lists(_messages, min_size=1, max_size=255))
def test_messages_come_out_of_packets_complete_and_in_order(messages: list[MsgpackMessage | User]) -> None:
    assert parse_packet_untrusted(with_crc(encode_compound_packet([*map(encode_message, messages)]))) == messages


@given(st.binary(max_size=5000) | st.builds(bytes.__mul__, st.binary(max_size=5), st.integers(0, 3000)))
def test_decompression_undoes_compression(data: bytes) -> None:
    assert decompress_untrusted(lzw(data), len(data)) == data
    assert decompress_untrusted(lzw(data, clear_when_full=False), len(data)) == data


@given(_streams, _envelopes, st.booleans(), st.lists(st.integers(1, 50), max_size=20))
def test_streams_are_parsed_however_they_are_split(
    message: StreamMessage, envelope: GossipEnvelope, pressed: bool, cuts: list[int]
) -> None:
    plain = encode_stream_message(message)
    octets = envelope.wrap_stream(compressed(plain) if pressed else plain)
    reader = StreamMessageParser(envelope, from_initiator=True)
    for cut in cuts:
        if len(octets) > cut:
            assert reader.feed_untrusted(octets[:cut]) is None
            octets = octets[cut:]
    assert reader.feed_untrusted(octets) == message


@given(_envelopes, st.binary(max_size=100))
def test_envelopes_round_trip(envelope: GossipEnvelope, payload: bytes) -> None:
    assume(envelope.keyring.encrypts or envelope.label or payload[:1] != b"\xf4")
    assert envelope.unwrap_packet_untrusted(envelope.wrap_packet(payload)) == payload


@given(st.binary(max_size=300))
def test_any_bytes_are_messages_or_a_bad_packet(octets: bytes) -> None:
    for envelope in {sample.envelope for sample in CORPUS}:
        for stream in (False, True):
            check(octets, envelope, stream=stream)


@given(st.sampled_from(CORPUS), st.randoms(use_true_random=False))
def test_any_change_of_what_a_peer_sent_gives_messages_or_a_bad_packet(sample: Sample, random: Random) -> None:
    check(Mutator(random).mutate(sample), sample.envelope, stream=sample.stream)


@pytest.mark.parametrize(("packets", "seed"), [(5_000, 1), pytest.param(10_000, 2, marks=pytest.mark.long)])
def test_a_short_campaign_of_damaged_packets_ends_well_and_in_bounded_memory(packets: int, seed: int) -> None:
    before = megabytes()
    outcomes = campaign(packets, seed)
    assert megabytes() - before < GROWTH
    assert set(outcomes) == {"bad", "messages", "messages and unreadable parts", "stream", "incomplete stream"}
    assert min(outcomes.values()) > 50  # or else the damage is so coarse that it tests little
