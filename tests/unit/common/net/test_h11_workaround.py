import h11
import pytest

from acme_manager.common.net.h11_workaround import prevent_header_backtracking


def parse_header(line):
    connection = h11.Connection(h11.SERVER)
    connection.receive_data(b"GET / HTTP/1.1\r\nHost: ca.test\r\n" + line + b"\r\n\r\n")
    return connection.next_event().headers[1]


def test_invalid_header_with_many_spaces_is_rejected_without_backtracking():
    prevent_header_backtracking()
    assert rb":[ \t]*+(" in h11._readers.header_field_re.pattern, (
        "h11 has changed its header pattern. If h11 now parses the line below quickly, delete "
        "acme_manager/common/net/h11_workaround.py. Otherwise, adapt that file."
    )
    with pytest.raises(h11.RemoteProtocolError):
        parse_header(b"X:" + b" " * 100_000 + b"\0")


@pytest.mark.parametrize(("line", "value"), [(b"X:", b""), (b"X: \t ", b""), (b"X:a", b"a"), (b"X:  a b \t", b"a b")])
def test_valid_headers_are_still_accepted(line, value):
    prevent_header_backtracking()
    assert parse_header(line) == (b"x", value)
