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
    assert [listed.address for listed in read_address_list(text).addresses] == ["a.example", "b.example:587"]


@pytest.mark.parametrize(
    ("text", "column"),
    [
        ("Common Name,IP Address,Port\na.example,10.0.0.1,\nb.example,10.0.0.1,587", "Common Name"),
        ("IP Address,Common Name,Port\n10.0.0.1,a.example,\n10.0.0.2,b.example,587", "Common Name"),
        ("Installed on server,Certificate\nweb.lan,a.example\nWEB.lan,b.example:587", "Certificate"),
        ("Certificate,Installed on server\na.example,web1.lan\nb.example:587,web2.lan", "Certificate"),
        ("Renewal URL,Name\nhttps://ca.example/1,a.example\nhttps://ca.example/2,b.example:587", "Name"),
        ("Certificate,Host\n*.a.example,a.example\n*.b.example,b.example:587", "Host"),
        ("Shop,,Server\nx,a.example,web.lan\ny,b.example:587,web.lan", "2"),
        ("a.example\nb.example:587", ""),
    ],
)
def test_column_with_the_most_different_hosts_is_read_and_named(text, column):
    address_list = read_address_list(text)
    assert [listed.address for listed in address_list.addresses] == ["a.example", "b.example:587"]
    assert address_list.column == column


@pytest.mark.exhaustive
@pytest.mark.parametrize("heading", ["Host", "Hostname", "Host name / IP", "FQDN", "URL", "Server", "ip_address"])
@pytest.mark.parametrize("other", ["File", "User", "Domain user", "Server certificate file"])
def test_heading_wins_over_a_column_that_only_looks_like_host_names(heading, other):
    address_list = read_address_list(f"{other},{heading},Port\nshop.pem,a.example,443\njane.roe,10.0.0.2,587")
    assert [listed.address for listed in address_list.addresses] == ["a.example:443", "10.0.0.2:587"]


@pytest.mark.parametrize(
    ("text", "column"),
    [
        ("Name,Host\njane.roe,10.0.0.1\njohn.doe,10.0.0.1", "Host"),
        ("File,Host\nshop.pem,nas\nmail.pem,printer", "Host"),
        ("Host,IP\nnas,10.0.0.1\nprinter,10.0.0.2", "IP"),
        ("Name,Link\nShop,a.example\nMail,b.example", "Link"),
    ],
)
def test_vague_heading_counts_only_with_addresses_and_after_a_host_column(text, column):
    assert read_address_list(text).column == column


def test_one_name_in_another_column_displaces_no_list_of_ip_addresses():
    assert read_address_list("Notes,IP\nvendor.example,10.0.0.1\n,10.0.0.2\n,10.0.0.3").column == "IP"


@pytest.mark.parametrize(
    ("address", "port", "expected"),
    [
        ("a.example", "8443/tcp", "a.example:8443"),
        ("a.example", "TCP/8443", "a.example:8443"),
        ("a.example", "TCP 8443", "a.example:8443"),
        ("a.example:8443/tcp", "", "a.example:8443"),
        ("a.example:2525/smtp", "", "a.example:2525/smtp"),
        ("ldaps://a.example/dc=example", "", "a.example:636"),
        ("LDAPS://a.example:3269", "636", "a.example:3269"),
        ("imaps://[fd00::1]", "1993", "[fd00::1]:1993"),
        ("ldap://a.example:3268", "", "a.example:3268/ldap"),
        ("ssh://a.example", "", "ssh://a.example"),
    ],
)
@pytest.mark.parametrize("headings", ["", "Host,Port\n"])
def test_ports_and_protocols_in_other_notations(headings, address, port, expected):
    assert [listed.address for listed in read_address_list(f"{headings}{address},{port}").addresses] == [expected]


@pytest.mark.parametrize("heading", ["port_number", "RemotePort", "TCPPort", "tls-ports", "PORT_NO", "Portnummer"])
def test_port_column_is_read_and_named(heading):
    address_list = read_address_list(f"Support,Host,Portal,{heading}\n24,a.example,1,5001")
    assert (address_list.addresses, address_list.port_column) == ([(2, "a.example:5001")], heading)


@pytest.mark.parametrize("heading", ["Puerto", "Support", "Export", "Portal", "REPORTS"])
def test_other_column_of_numbers_is_no_port_column(heading):
    address_list = read_address_list(f"Host,{heading}\na.example,5001")
    assert (address_list.addresses, address_list.port_column) == ([(2, "a.example")], "")


def test_heading_port_wins_over_a_longer_heading():
    assert read_address_list("Host,LocalPort,Port\na.example,50123,8443").addresses == [(2, "a.example:8443")]


@pytest.mark.parametrize(
    ("cell", "ports"),
    [("5,001", [5001]), ("8.443", [8443]), ("10,443", [10443]), ("25, 465", [25, 465]), ("443,993", [443, 993])],
)
def test_thousands_separator_does_not_split_a_port(cell, ports):
    addresses = read_address_list(f'Host,Port\na.example,"{cell}"').addresses
    assert addresses == [(2, f"a.example:{port}") for port in ports]


def test_lines_without_an_address_are_reported():
    text = "Our sites,\nHost,Port\nprinter,\n\nfd00::1,25 465\nnas:5001,"
    assert read_address_list(text).addresses == [
        (1, ""),
        (3, ""),
        (5, "[fd00::1]:25"),
        (5, "[fd00::1]:465"),
        (6, "nas:5001"),
    ]


@pytest.mark.parametrize(
    ("text", "error"),
    [("Host,Port", "no address"), ('a.example\nb.example,"x\nc.example', "line 2"), ("a.example " * 2000, "at most")],
    ids=["empty", "quote", "long"],
)
def test_unusable_text_is_refused(text, error):
    with pytest.raises(InvalidRequest, match=error):
        read_address_list(text)
