from __future__ import annotations

from itertools import pairwise

import pytest

from acme_manager.server.ring.protocol.envelope import ENCRYPTION_OVERHEAD_BYTES, GossipEnvelope, Keyring
from acme_manager.server.ring.types import BadPacket

KEYRING = Keyring(bytes(16))
ENVELOPES = [
    GossipEnvelope(label=label, keyring=keyring)
    for label in (b"", b"prod", b"l" * 255)
    for keyring in (GossipEnvelope().keyring, KEYRING)
]


@pytest.mark.parametrize("envelope", ENVELOPES)
@pytest.mark.parametrize("payload", [b"", b"payload", b"\xf4"], ids=str)
def test_wrap_and_unwrap_round_trip(envelope: GossipEnvelope, payload: bytes) -> None:
    if payload == b"\xf4" and envelope == GossipEnvelope():
        return  # no message begins with the byte that begins a label
    packet = envelope.wrap_packet(payload)
    assert len(packet) == len(payload) + len(envelope.encode_label_header()) + (
        ENCRYPTION_OVERHEAD_BYTES if envelope.keyring.encrypts else 0
    )
    assert envelope.unwrap_packet_untrusted(packet) == payload


@pytest.mark.exhaustive
@pytest.mark.parametrize("theirs", ENVELOPES)
@pytest.mark.parametrize("ours", ENVELOPES)
def test_only_the_same_label_and_key_unwrap_a_packet(theirs: GossipEnvelope, ours: GossipEnvelope) -> None:
    packet = theirs.wrap_packet(b"\x08payload")
    if theirs.label == ours.label and ours.keyring.accepts_plaintext:
        assert ours.unwrap_packet_untrusted(packet)  # a plain node takes anything for a message
    elif theirs == ours:
        assert ours.unwrap_packet_untrusted(packet) == b"\x08payload"
    else:
        with pytest.raises(BadPacket, match=r"label|encrypted"):
            ours.unwrap_packet_untrusted(packet)


def test_tampered_label_is_detected() -> None:
    sealed = GossipEnvelope(label=b"prod", keyring=KEYRING).wrap_packet(b"payload")[6:]
    with pytest.raises(BadPacket, match="this node does not use"):
        GossipEnvelope(label=b"test", keyring=KEYRING).unwrap_packet_untrusted(b"\xf4\x04test" + sealed)


def test_any_label_is_accepted_while_labels_change() -> None:
    envelope = GossipEnvelope(label=b"new", keyring=KEYRING, accepts_any_label=True)
    for other in (b"old", b"", b"new"):
        packet = GossipEnvelope(label=other, keyring=KEYRING).wrap_packet(b"payload")
        assert envelope.unwrap_packet_untrusted(packet) == b"payload"


@pytest.mark.parametrize("packet", [b"\xf4", b"\xf4\x00", b"\xf4\x00\x08", b"\xf4\x04pro"])
def test_a_label_that_is_empty_or_cut_off_is_refused(packet: bytes) -> None:
    for label in (b"", b"prod"):
        with pytest.raises(BadPacket, match="empty or truncated"):
            GossipEnvelope(label=label).unwrap_packet_untrusted(packet)


def test_a_label_has_at_most_255_bytes() -> None:
    with pytest.raises(ValueError, match="label"):
        GossipEnvelope(label=b"l" * 256)


KEYS = [bytes([number]) * size for number, size in enumerate((16, 24, 32), start=1)]


@pytest.mark.parametrize("key", KEYS, ids=len)
@pytest.mark.parametrize("text", [b"", b"text", bytes(100_000)], ids=len)
def test_encrypt_and_decrypt_round_trip(key: bytes, text: bytes) -> None:
    sealed = Keyring(key).encrypt(text, b"label")
    assert len(sealed) == len(text) + ENCRYPTION_OVERHEAD_BYTES
    assert sealed[0] == 1
    assert Keyring(key).decrypt_untrusted(sealed, b"label") == text


def test_no_nonce_is_used_twice() -> None:
    keyring = Keyring(KEYS[0])
    assert len({keyring.encrypt(b"", b"")[1:13] for _ in range(1000)}) == 1000


def test_key_rotation_adds_promotes_and_drops_keys() -> None:
    for old, new in [(KEYS[0], KEYS[1]), (None, KEYS[0])]:
        stages = [GossipEnvelope(keyring=Keyring(*keys)) for keys in ((old,), (old, new), (new, old), (new,))]
        for first, second in [*pairwise(stages), *pairwise(reversed(stages))]:
            for text in (b"text", b"\0" * 40, b"\1" * 40):  # encrypted bytes may begin like these
                assert second.unwrap_packet_untrusted(first.wrap_packet(text)) == text
        with pytest.raises(BadPacket, match="encrypted"):
            stages[-1].unwrap_packet_untrusted(stages[0].wrap_packet(b"text"))


@pytest.mark.parametrize("associated", [b"", b"label", b"\x0a\0\0\0\x21label"])
def test_wrong_associated_data_fails_decryption(associated: bytes) -> None:
    sealed = Keyring(KEYS[0]).encrypt(b"text", b"other")
    with pytest.raises(BadPacket, match="this node does not use"):
        Keyring(KEYS[0]).decrypt_untrusted(sealed, associated)


def test_any_changed_bit_is_noticed() -> None:
    keyring = Keyring(KEYS[0])
    sealed = keyring.encrypt(b"text", b"")
    for bit in range(len(sealed) * 8):
        changed = bytearray(sealed)
        changed[bit // 8] ^= 1 << bit % 8
        with pytest.raises(BadPacket, match="encrypted"):
            keyring.decrypt_untrusted(bytes(changed), b"")


@pytest.mark.parametrize("blob", [b"", b"\1", bytes(28), b"\2" + bytes(40), b"\x0c" + bytes(40)])
def test_short_or_unencrypted_payload_is_rejected(blob: bytes) -> None:
    with pytest.raises(BadPacket, match="encrypted"):
        Keyring(KEYS[0]).decrypt_untrusted(blob, b"")


@pytest.mark.parametrize("key", [b"", b"secret"], ids=len)
def test_a_key_of_another_length_is_refused_without_being_shown(key: bytes) -> None:
    with pytest.raises(ValueError, match="key must be 128, 192, or 256 bits"):
        Keyring(KEYS[0], key)


def test_keys_are_never_shown() -> None:
    assert repr(Keyring(KEYS[0], KEYS[1])) == str(Keyring(KEYS[0], KEYS[1])) == "<Keyring of 2>"


def test_keyring_is_immutable() -> None:
    with pytest.raises(AttributeError):
        Keyring(KEYS[0])._ciphers = ()  # type: ignore[misc]
