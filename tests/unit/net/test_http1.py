from __future__ import annotations

import h11
import pytest

from acme_manager.net.http1 import chunk_size, read_head, write_head

OK = b"HTTP/1.1 200 OK"


@pytest.mark.parametrize(
    "lines",
    [
        [OK, b"Content-Length: 12", b"Replay-Nonce:  abc \t", b"X-Empty:"],
        [OK, b"Transfer-Encoding: chunked", b"Link: <https://ca.test/dir>;rel=index", b"Link: <https://ca.test/up>;rel=up"],
        [b"HTTP/1.1 201", b"Location: https://ca.test/order/1", b"Content-Length: 3", b"Content-Length: 3"],
        [b"HTTP/1.0 503 Busy", b"Retry-After: 3", b"X-Folded: one", b"\t two"],
        [b"HTTP/1.1 400 \xc3\xa9", b"Connection: Keep-Alive, Close", b"Content-Length: 0", b"X-Name: \xc3\xa9"],
    ],
)  # fmt: skip
def test_a_head_is_read_as_by_h11(lines: list[bytes]) -> None:
    for end in (b"\r\n", b"\n"):
        octets = end.join(lines)
        other = h11.Connection(h11.CLIENT)
        other.send(h11.Request(method="GET", target="/", headers=[("Host", "ca.test")]))
        other.send(h11.EndOfMessage())
        other.receive_data(octets + end + end)
        theirs, ours = other.next_event(), read_head(octets, "GET")
        assert isinstance(theirs, h11.Response)
        assert ours.status == theirs.status_code
        assert [(name.lower(), value) for name, value in ours.fields if name != b"Content-Length"] == [
            (name, value) for name, value in theirs.headers if name != b"content-length"
        ]


@pytest.mark.parametrize(
    ("lines", "method", "length", "chunked", "lasting"),
    [
        ([OK, b"Content-Length: 12"], "GET", 12, False, True),
        ([OK, b"Content-Length: 12"], "HEAD", 0, False, True),
        ([OK, b"Content-Length: 12", b"Connection: close"], "GET", 12, False, False),
        ([OK, b"Transfer-Encoding: chunked"], "POST", None, True, True),
        ([OK, b"Content-Length: 12", b"Transfer-Encoding: chunked"], "POST", None, True, False),
        ([OK], "GET", None, False, False),
        ([b"HTTP/1.0 200 OK", b"Content-Length: 12"], "GET", 12, False, False),
        ([b"HTTP/1.1 204 No Content"], "DELETE", 0, False, True),
        ([b"HTTP/1.1 100 Continue"], "POST", 0, False, True),
    ],
)
def test_a_head_says_where_the_response_ends(
    lines: list[bytes], method: str, length: int | None, chunked: bool, lasting: bool
) -> None:
    head = read_head(b"\r\n".join(lines), method)
    assert (head.length, head.chunked, head.lasting) == (length, chunked, lasting)


@pytest.mark.parametrize(
    "lines",
    [
        [b"SSH-2.0-OpenSSH_9.2"],
        [b"HTTP/2 200"],
        [OK, b"no colon"],
        [OK, b"a space: before the colon"],
        [OK, b"X: \0"],
        [OK, b"Location: /order\rX: 1"],
        [OK, b"Content-Length: 1", b"Content-Length: 2"],
        [OK, b"Content-Length: -1"],
        [OK, b"Transfer-Encoding: gzip, chunked"],
    ],
)
def test_what_is_no_head_is_refused(lines: list[bytes]) -> None:
    with pytest.raises(ValueError, match="response"):
        read_head(b"\r\n".join(lines), "GET")


def test_a_long_line_of_spaces_takes_no_longer_than_any_other() -> None:
    assert read_head(OK + b"\r\nX: a" + b" " * 100_000 + b"b", "GET").fields[0][1].endswith(b" b")


@pytest.mark.parametrize("value", [b"a\r\nX: b", b"a\nb", b"a\0b", b"a\rb"])
def test_a_header_can_not_smuggle_in_another(value: bytes) -> None:
    with pytest.raises(ValueError, match="a header has characters that can't be sent"):
        write_head("GET", b"/", [(b"Host", b"ca.test"), (b"X-Vault-Token", value)])


def test_the_size_of_a_chunk_is_hexadecimal() -> None:
    assert [chunk_size(line) for line in (b"0", b"1F", b"a;name=value", b"10 ")] == [0, 31, 10, 16]
    for line in (b"", b"-1", b"0x10", b"1_0", b"f" * 17):
        with pytest.raises(ValueError, match="chunk"):
            chunk_size(line)
