"""Lists of addresses, as people paste them and as spreadsheets save them."""

import pytest

from acme_manager.common.errors import InvalidRequest
from acme_manager.domain.endpoints.address_list import read_address_list


@pytest.mark.parametrize(
    "text",
    [
        "a.example\rb.example:587\r",
        "# sites of c.example\nhttps://a.example/shop?x=1, b.example 587",
        "Shop\ta.example\t\t01.02.2027 10:30\nMail\tb.example\t587\tme@c.example",
        '\ufeffsep=;\r\nBy;Adresse;Port;\r\nj.roe;a.example;;"x, y\r\nc.example"\r\n;;;\r\nj.doe;b.example ;587,00;',
        "Port,IP address,Host\n,10.0.0.1,a.example\n587,10.0.0.2,b.example (old)",
        "Service,Host:Port\nShop,a.example\nMail,b.example:587",
    ],
)
def test_layouts_give_the_same_addresses(text):
    assert [listed.address for listed in read_address_list(text)] == ["a.example", "b.example:587"]


def test_lines_without_an_address_are_reported():
    text = "Our sites,\nHost,Port\nprinter,\n\nfd00::1,25 465\nnas:5001,"
    assert read_address_list(text) == [(1, ""), (3, ""), (5, "[fd00::1]:25"), (5, "[fd00::1]:465"), (6, "nas:5001")]


@pytest.mark.parametrize(
    ("text", "error"),
    [("Host,Port", "no address"), ('a.example\nb.example,"x\nc.example', "line 2"), ("a.example " * 2000, "at most")],
    ids=["empty", "quote", "long"],
)
def test_unusable_text_is_refused(text, error):
    with pytest.raises(InvalidRequest, match=error):
        read_address_list(text)
