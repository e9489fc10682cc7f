"""The steps with which an existing root CA signs the built-in CA's intermediate, for the web UI and the CLI."""

from __future__ import annotations

from typing import NamedTuple


class Instruction(NamedTuple):
    """A step, or one alternative of a step, with its shell commands."""

    text: str
    commands: str


CRL_REMINDER = (
    "The root's CRL stays with your own tool and database. Create a new CRL after each revocation with that tool, and "
    "before the CRL expires. Import each new CRL with: acme-manager-server storage ca-import FILE"
)

OFFLINE_REVOCATION_ADVICE = (
    "The server can't revoke a certificate that an existing or offline CA has signed directly. Revoke that certificate "
    "with the CA's own tool, create a new CRL, and import the CRL with: acme-manager-server storage ca-import FILE"
)

EASY_RSA_COMMANDS = """\
./easyrsa import-req ca.csr acme-manager
./easyrsa --days=1095 sign-req ca acme-manager
./easyrsa gen-crl
cat pki/ca.crt pki/crl.pem pki/issued/acme-manager.crt >signed.pem"""

OPENSSL_COMMANDS = """\
openssl x509 -req -in ca.csr -CA root.pem -CAkey root.key \\
    -days 1095 -copy_extensions copy -out acme-manager.pem
openssl ca -gencrl -config root.cnf -cert root.pem -keyfile root.key \\
    -crldays 180 -out root.crl
cat root.pem root.crl acme-manager.pem >signed.pem"""

OPENSSL_DATABASE_COMMANDS = """\
touch revoked.txt
test -f crlnumber || echo 01 >crlnumber
test -f root.cnf || printf '%s\\n' '[ca]' default_ca=root '[root]' \\
    database=revoked.txt crlnumber=crlnumber default_md=sha256 \\
    crl_extensions=crl '[crl]' authorityKeyIdentifier=keyid >root.cnf"""

EXISTING_ROOT_INSTRUCTIONS = (
    Instruction(
        "1. On the server, create the request for an intermediate CA:", "acme-manager-server storage ca-request ca.csr"
    ),
    Instruction(
        "2. Copy ca.csr to your CA's folder, and sign the request. The root's key stays there. With easy-rsa:",
        EASY_RSA_COMMANDS,
    ),
    Instruction(
        "Or with OpenSSL 3. Only if the root has never revoked a certificate and has no CA database, create one first:",
        OPENSSL_DATABASE_COMMANDS,
    ),
    Instruction(
        "Then sign with OpenSSL. Replace root.pem, root.key and root.cnf with your root's certificate, key and CA "
        "configuration:",
        OPENSSL_COMMANDS,
    ),
    Instruction(
        "3. Copy signed.pem to the server, and import the file. If the built-in CA exists already, this is a root "
        "rotation: the command lists the affected certificates, and asks for confirmation.",
        "acme-manager-server storage ca-import signed.pem",
    ),
)
